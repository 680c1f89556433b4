package dev.verdict.clinic.boot3;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;

import dev.verdict.spring.VerdictAutoConfiguration;
import org.junit.jupiter.api.Test;
import org.springframework.boot.autoconfigure.AutoConfigurations;
import org.springframework.boot.autoconfigure.kafka.KafkaAutoConfiguration;
import org.springframework.boot.test.context.runner.ApplicationContextRunner;
import org.springframework.transaction.TransactionManager;
import org.springframework.transaction.jta.JtaTransactionManager;

class KafkaTest {
    @Test
    void transactionalMeansTheStartersManager() {
        new ApplicationContextRunner()
                .withConfiguration(AutoConfigurations.of(VerdictAutoConfiguration.class, KafkaAutoConfiguration.class))
                .withPropertyValues("verdict.test-mode=true", "spring.kafka.producer.transaction-id-prefix=orders-")
                .run(app -> {
                    assertEquals(2, app.getBeansOfType(TransactionManager.class).size());
                    assertInstanceOf(JtaTransactionManager.class, app.getBean(TransactionManager.class));
                });
    }
}
