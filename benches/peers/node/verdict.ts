/** Sagas with Verdict: participants on streams, with branch tables if they write. */

import { BranchTable, Client, type Participant, Participants, type StepCall } from "verdict-client";
import { DELETE, INSERT, type RunSaga, type Service, fail } from "./services.ts";

/** A participant that stores nothing. */
export function emptyParticipant(onPrepare: () => void = () => undefined): Participant {
  return {
    async prepare() {
      onPrepare();
      return { vote: "PREPARED", noConfirm: true };
    },
    commit: async () => ({ settlement: "DONE" }),
    rollback: async () => ({ settlement: "DONE" }),
    commitOnePhase: async () => fail(new Error("no work of this benchmark commits in one phase")),
    recover: async () => [],
  };
}

async function openParticipant(service: Service): Promise<Participant> {
  if (!service.pool) return emptyParticipant(() => service.emptySteps++);
  return BranchTable.open(service.pool, {
    run: async (db, { input }: StepCall<string>) => void (await db.query(INSERT, [input])),
    undo: async (db, { input }: StepCall<string>) => void (await db.query(DELETE, [input])),
  });
}

export async function start(nodes: string[], services: Service[]): Promise<RunSaga> {
  const client = new Client({ nodes });
  const participants: Record<string, Participant> = {};
  for (const service of services) participants[service.name] = await openParticipant(service);
  await new Participants(client, participants, { onError: fail }).attach();
  return async (id) => {
    const saga = client.saga();
    for (const { name } of services) saga.step(name, id);
    await saga.runOrThrow();
  };
}
