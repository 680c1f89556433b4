package dev.verdict;

import dev.verdict.v1.BranchId;
import dev.verdict.v1.OnePhaseRequest;
import dev.verdict.v1.OnePhaseResponse;
import dev.verdict.v1.PrepareRequest;
import dev.verdict.v1.PrepareResponse;
import dev.verdict.v1.RecoverRequest;
import dev.verdict.v1.RecoverResponse;
import dev.verdict.v1.SettleRequest;
import dev.verdict.v1.SettleResponse;
import dev.verdict.v1.Settlement;
import dev.verdict.v1.Vote;
import java.util.Map;
import java.util.UUID;
import java.util.concurrent.ConcurrentHashMap;

/** A participant that keeps the state of its branches in memory, and votes for all. */
class Recorder implements Participant {
    final Map<BranchId, String> states = new ConcurrentHashMap<>();

    static BranchId id(UUID xid, int number) {
        return BranchId.newBuilder().setXid(Xids.toBytes(xid)).setNumber(number).build();
    }

    @Override
    public PrepareResponse prepare(PrepareRequest request) throws Exception {
        boolean isLate = "rolled back".equals(states.putIfAbsent(request.getBranch(), "prepared"));
        return PrepareResponse.newBuilder().setVote(isLate ? Vote.REFUSED : Vote.PREPARED).build();
    }

    @Override
    public SettleResponse commit(SettleRequest request) {
        states.put(request.getBranch(), "committed");
        return SettleResponse.newBuilder().setSettlement(Settlement.DONE).build();
    }

    @Override
    public SettleResponse rollback(SettleRequest request) {
        states.put(request.getBranch(), "rolled back");
        return SettleResponse.newBuilder().setSettlement(Settlement.DONE).build();
    }

    @Override
    public OnePhaseResponse commitOnePhase(OnePhaseRequest request) {
        return OnePhaseResponse.newBuilder().setConclusion(OnePhaseResponse.Conclusion.FENCED).build();
    }

    @Override
    public RecoverResponse recover(RecoverRequest request) {
        RecoverResponse.Builder reply = RecoverResponse.newBuilder();
        states.keySet().stream().filter(id -> states.get(id).equals("prepared")).forEach(reply::addPrepared);
        return reply.build();
    }
}
