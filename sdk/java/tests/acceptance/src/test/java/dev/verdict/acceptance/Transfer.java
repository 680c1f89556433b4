package dev.verdict.acceptance;

import static org.junit.jupiter.api.Assertions.assertEquals;

import dev.verdict.Verdict;
import dev.verdict.v1.Outcome;
import dev.verdict.v1.Settlement;
import dev.verdict.v1.State;
import dev.verdict.v1.TransactionStatus;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.Callable;

/** One transfer, as the servers see it. */
record Transfer(Servers servers, List<String> branches, int account, UUID xid, Stop stop) {
    /** Begins it in this thread. */
    static Transfer begin(Servers servers, Application application) throws Exception {
        int account = servers.nextAccount();
        return new Transfer(
                servers, application.settings.branches(), account, application.beginTransfer(account), Stop.NEVER);
    }

    /** Returns when the instance has done the work. It commits after "continue". */
    static Transfer begin(Servers servers, Instance instance, Stop stop) throws InterruptedException {
        int account = servers.nextAccount();
        instance.send(account, stop);
        UUID xid = UUID.fromString(instance.receive(account));
        return new Transfer(servers, instance.settings.branches(), account, xid, stop);
    }

    /** Returns with one transfer waiting at each step of its commit. */
    static List<Transfer> stopAtEachStep(Servers servers, Instance instance) throws Exception {
        instance.receive("ready");
        // The first commit of a JVM is slow, and would use up the time until the cluster steps in.
        Transfer first = begin(servers, instance, Stop.NEVER);
        instance.send(first.account, "continue");
        instance.expect(first.account, "committed");
        first.assertEnds(true);
        List<Transfer> all = new ArrayList<>();
        for (Stop stop : Stop.ALL) {
            all.add(begin(servers, instance, stop));
        }
        all.forEach(each -> instance.send(each.account, "continue"));
        for (Transfer each : all) {
            instance.expect(each.account, "stopped");
            assertEquals(each.stop.prepared(each.branches), each.findPrepared(), each.stop::name);
            assertEquals(each.stop.isDecided(), servers.client.status(each.xid).isCommitted(), each.stop::name);
        }
        return all;
    }

    List<String> findPrepared() throws Exception {
        return servers.findPrepared(xid);
    }

    boolean isUnlocked() throws Exception {
        return servers.bank.isUnlocked(account) && servers.shop.isUnlocked(account);
    }

    /** It looks seldom, because each look opens connections. */
    void await(String what, Callable<Boolean> condition) throws Exception {
        long by = System.nanoTime() + Duration.ofMinutes(2).toNanos();
        while (!condition.call()) {
            if (System.nanoTime() - by > 0) {
                throw new AssertionError("timed out waiting until " + what + ": " + stop + " " + xid
                        + " is prepared at " + findPrepared() + "\n" + servers.client.get(xid));
            }
            Thread.sleep(250);
        }
    }

    void awaitReleased() throws Exception {
        await("nothing is prepared or locked", () -> findPrepared().isEmpty() && isUnlocked());
    }

    void assertEnds(boolean committed) throws Exception {
        assertEnds(committed, servers.client);
    }

    /** All or nothing, with nothing left for an operator. */
    void assertEnds(boolean committed, Verdict client) throws Exception {
        awaitReleased();
        await("it has ended", () -> List.of(State.ENDED, State.UNKNOWN).contains(client.get(xid).getState()));
        TransactionStatus status = client.get(xid);
        assertEquals(committed, status.getOutcome() == Outcome.COMMITTED, () -> stop + " " + status);
        status.getBranchesList().forEach(each -> assertEquals(Settlement.DONE, each.getSettlement(), status::toString));
        assertEquals(committed ? List.of(95L, 105L) : List.of(100L, 100L),
                List.of(servers.bank.balance(account), servers.shop.balance(account)), stop::name);
        if (branches.contains("broker")) {
            assertEquals(committed ? List.of("moved") : List.of(), servers.broker.drain("account" + account),
                    stop::name);
        }
    }
}
