package dev.verdict.spring;

import dev.verdict.Attachment;
import dev.verdict.Participant;
import java.util.Set;
import org.springframework.boot.sql.init.dependency.AbstractBeansOfTypeDependsOnDatabaseInitializationDetector;

/**
 * Makes participants wait for Flyway, Liquibase and SQL scripts. A branch table creates its tables when it is opened,
 * which may be in the method that attaches it.
 */
final class ParticipantDetector extends AbstractBeansOfTypeDependsOnDatabaseInitializationDetector {
    @Override
    protected Set<Class<?>> getDependsOnDatabaseInitializationBeanTypes() {
        return Set.of(Participant.class, Attachment.class);
    }
}
