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
import java.util.List;

/**
 * The calls of the cluster to a participant, as in verdict.proto. Each may come late, repeatedly, out of order, and in
 * several threads at the same time. An exception is no answer: the cluster repeats the call.
 */
public interface Participant {
    /** Prepares a branch and votes. PREPARED must be durable before this returns. */
    PrepareResponse prepare(PrepareRequest request) throws Exception;

    /** Commits a prepared branch. */
    SettleResponse commit(SettleRequest request) throws Exception;

    /** Rolls a branch back, whether it is prepared or not. A later prepare must be refused. */
    SettleResponse rollback(SettleRequest request) throws Exception;

    /** Lets this branch decide: it commits, or it can never commit any more. */
    OnePhaseResponse commitOnePhase(OnePhaseRequest request) throws Exception;

    /** Lists all branches that are prepared. */
    RecoverResponse recover(RecoverRequest request) throws Exception;

    /**
     * Lists the branches whose outcome the library has to ask for. It is called each second. A branch that stays in the
     * list for three seconds gets {@link #commit} or {@link #rollback}, without its payload, once it is decided. By
     * default this is {@link #recover} without a stamp. Return an empty list only if the leader sweeps the resource.
     */
    default List<BranchId> listInDoubt(String resource) throws Exception {
        return recover(RecoverRequest.newBuilder().setResource(resource).build()).getPreparedList();
    }
}
