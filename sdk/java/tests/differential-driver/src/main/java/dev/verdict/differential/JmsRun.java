package dev.verdict.differential;

import dev.verdict.differential.Request.Step;
import jakarta.jms.JMSContext;
import java.util.HashMap;
import java.util.List;
import java.util.Map;

/** JDBC and messages. Natively a transacted session commits after the database. */
final class JmsRun extends JdbcRun {
    static final Map<String, Object> ABILITIES = new HashMap<>(JdbcRun.ABILITIES);

    static {
        ABILITIES.put("steps", List.of("send", "nested", "commit", "rollback", "close", "cancel"));
        // The broker runs in this process.
        ABILITIES.put("kills", false);
    }

    private final Broker broker;
    private JMSContext transacted;

    JmsRun(Request request, Pools pools, Broker broker) {
        super(request, pools);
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
    void transact() throws Exception {
        if (request.isBranch()) {
            super.transact();
            return;
        }
        try (JMSContext context = broker.openTransacted()) {
            transacted = context;
            super.transact();
            context.commit();
        }
    }

    @Override
    void runOwnStep(Step step, String place) throws Exception {
        if (!step.action().equals("send")) {
            super.runOwnStep(step, place);
        } else if (request.isBranch()) {
            try (JMSContext context = broker.openEnlisted()) {
                Broker.send(context, step.n());
            }
        } else {
            Broker.send(transacted, step.n());
        }
    }
}
