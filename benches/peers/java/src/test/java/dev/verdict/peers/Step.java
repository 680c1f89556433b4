package dev.verdict.peers;

import java.util.ArrayList;
import java.util.List;
import java.util.Random;

/**
 * One call of a generated sequence.
 *
 * @param resource the name of the resource for ENLIST and DELIST
 * @param detail the fault of that resource, the flag of DELIST, or what a synchronization does
 */
record Step(Call call, String resource, String detail) {
    enum Call {
        BEGIN, COMMIT, ROLLBACK, SUSPEND, RESUME, SET_ROLLBACK_ONLY, ENLIST, DELIST, SYNC, INTERPOSED, PUT, GET,
        GET_ROLLBACK_ONLY,
        /** Begins with a short timeout, enlists a resource, and waits beyond the timeout. */
        TIME_OUT
    }

    static final List<String> RESOURCES = List.of("a", "b", "c");
    private static final List<String> FAULTS = List.of(
            "readOnly", "readOnly", "readOnly", "start:XAER_RMERR", "start:XAER_RMFAIL", "start:XA_RBROLLBACK",
            "end:XAER_RMFAIL", "end:XA_RBDEADLOCK", "prepare:XA_RBINTEGRITY", "prepare:XA_RBROLLBACK",
            "prepare:XAER_RMERR", "prepare:XAER_RMFAIL", "commit:XA_HEURCOM", "commit:XA_HEURRB", "commit:XA_HEURMIX",
            "commit:XA_HEURHAZ", "commit:XA_RBROLLBACK", "commit:XAER_RMFAIL", "commit:XA_RETRY",
            "rollback:XA_HEURCOM", "rollback:XA_HEURRB", "rollback:XA_RBROLLBACK", "rollback:XAER_RMFAIL");
    private static final List<String> BEHAVIORS =
            List.of("plain", "plain", "plain", "plain", "throwsBefore", "throwsAfter", "registers", "marks");

    /** Mostly what applications do, with some calls in the wrong state. */
    static List<Step> generate(long seed) {
        Random random = new Random(seed * 0x9E3779B97F4A7C15L);
        List<Step> steps = new ArrayList<>();
        for (int count = 1 + random.nextInt(2); count > 0; count--) {
            addTransaction(steps, random, seed % 100 == 0 && steps.isEmpty() ? Call.TIME_OUT : Call.BEGIN, true);
            if (random.nextInt(5) == 0) {
                steps.add(of(pick(random, List.of(Call.COMMIT, Call.ROLLBACK, Call.SUSPEND, Call.RESUME,
                        Call.SET_ROLLBACK_ONLY, Call.PUT, Call.GET, Call.GET_ROLLBACK_ONLY, Call.INTERPOSED))));
            }
        }
        return steps;
    }

    private static void addTransaction(List<Step> steps, Random random, Call begin, boolean isOuter) {
        steps.add(of(begin));
        List<String> enlisted = new ArrayList<>();
        for (int count = random.nextInt(9); count > 0; count--) {
            int dice = random.nextInt(100);
            if (dice < 48 && enlisted.size() < RESOURCES.size()) {
                String name = RESOURCES.get(enlisted.size());
                enlisted.add(name);
                steps.add(new Step(Call.ENLIST, name, random.nextInt(5) < 2 ? pick(random, FAULTS) : "sound"));
            } else if (dice < 56 && !enlisted.isEmpty()) {
                String name = pick(random, enlisted);
                String flag = pick(random, List.of("TMSUCCESS", "TMSUCCESS", "TMSUSPEND", "TMSUSPEND", "TMFAIL"));
                steps.add(new Step(Call.DELIST, name, flag));
                if (random.nextInt(flag.equals("TMSUSPEND") ? 2 : 5) == 0) {
                    steps.add(new Step(Call.ENLIST, name, "again"));
                }
            } else if (dice < 80) {
                steps.add(new Step(random.nextBoolean() ? Call.SYNC : Call.INTERPOSED, "", pick(random, BEHAVIORS)));
            } else if (dice < 86) {
                steps.add(of(Call.SUSPEND));
                if (isOuter && random.nextBoolean()) {
                    addTransaction(steps, random, Call.BEGIN, false);
                }
                steps.add(of(Call.RESUME));
            } else if (dice < 90) {
                steps.add(of(pick(random, List.of(Call.SET_ROLLBACK_ONLY, Call.SET_ROLLBACK_ONLY, Call.BEGIN))));
            } else {
                steps.add(of(pick(random, List.of(Call.PUT, Call.GET, Call.GET_ROLLBACK_ONLY))));
            }
        }
        steps.add(of(random.nextInt(6) == 0 ? Call.ROLLBACK : Call.COMMIT));
    }

    private static Step of(Call call) {
        return new Step(call, "", "");
    }

    private static <T> T pick(Random random, List<T> choices) {
        return choices.get(random.nextInt(choices.size()));
    }

    @Override
    public String toString() {
        return call + (detail.isEmpty() ? "" : "(" + (resource + " " + detail).strip() + ")");
    }
}
