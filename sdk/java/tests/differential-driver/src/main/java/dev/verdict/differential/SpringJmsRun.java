package dev.verdict.differential;

import dev.verdict.differential.Request.Step;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import org.springframework.transaction.PlatformTransactionManager;

/** JdbcTemplate and a transacted JmsTemplate. Natively Spring commits its session after the database. */
final class SpringJmsRun extends SpringRun {
    static final Map<String, Object> ABILITIES = new HashMap<>(SpringRun.ABILITIES);

    static {
        ABILITIES.put("steps", List.of("send", "before_commit", "after_rollback", "close", "cancel"));
        // The broker runs in this process.
        ABILITIES.put("kills", false);
    }

    private final Broker broker;

    SpringJmsRun(Request request, Pools pools, PlatformTransactionManager jta, Broker broker) {
        super(request, pools, jta);
        this.broker = broker;
    }

    @Override
    Map<String, Object> execute() throws Exception {
        broker.start(request.queue());
        super.execute();
        reply.put("messages", broker.drain());
        return reply;
    }

    @Override
    void runOwnStep(Step step, String place) {
        if (step.action().equals("send")) {
            broker.transactedTemplate(request.isBranch()).convertAndSend(Integer.toString(step.n()));
        } else {
            super.runOwnStep(step, place);
        }
    }
}
