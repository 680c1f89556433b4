package dev.verdict.quarkus.internal;

import com.arjuna.ats.arjuna.coordinator.TxControl;
import dev.verdict.Tls;
import dev.verdict.Verdict;
import dev.verdict.jta.VerdictTransactionManager;
import dev.verdict.quarkus.VerdictConfig;
import io.quarkus.arc.DefaultBean;
import io.quarkus.runtime.StartupEvent;
import io.quarkus.runtime.configuration.ConfigurationException;
import jakarta.annotation.PreDestroy;
import jakarta.annotation.Priority;
import jakarta.enterprise.event.Observes;
import jakarta.enterprise.inject.Produces;
import jakarta.enterprise.inject.Typed;
import jakarta.inject.Singleton;
import jakarta.interceptor.Interceptor;
import java.sql.SQLException;
import java.util.Optional;
import java.util.stream.Stream;

/** The client and the transaction manager. */
@Singleton
public class VerdictBeans {
    private final VerdictConfig config;
    /** Null if the application has a client of its own. */
    private volatile Verdict client;
    private volatile NarayanaHost host;

    VerdictBeans(VerdictConfig config) {
        this.config = config;
    }

    @Produces
    @Singleton
    @DefaultBean
    Verdict client() {
        client = config.testMode() ? Verdict.inTestMode() : connect();
        return client;
    }

    private Verdict connect() {
        if (config.token().isPresent() && config.tokenFile().isPresent()) {
            throw new ConfigurationException("set only one of verdict.token and verdict.token-file");
        }
        Verdict.Builder builder = Verdict.builder().insecure(config.insecure());
        config.nodes().ifPresent(builder::nodes);
        config.token().ifPresent(builder::token);
        config.tokenFile().ifPresent(builder::tokenFile);
        VerdictConfig.TlsFiles tls = config.tls();
        if (Stream.of(tls.ca(), tls.cert(), tls.key(), tls.serverName()).anyMatch(Optional::isPresent)) {
            builder.tls(new Tls(require(tls.ca(), "verdict.tls.ca"), tls.cert().orElse(null), tls.key().orElse(null),
                    require(tls.serverName(), "verdict.tls.server-name")));
        }
        return builder.build();
    }

    private static <T> T require(Optional<T> value, String property) {
        return value.orElseThrow(() -> new ConfigurationException("TLS needs " + property));
    }

    @Produces
    @Singleton
    NarayanaHost host(Verdict verdict) {
        // Flyway refuses a database that has a table before its first migration.
        VerdictTransactionManager.Builder manager = VerdictTransactionManager
                .builder(config.testMode() ? Verdict.inTestMode() : verdict).deferTables(true)
                .nameBranches(config.nameBranches()).recoveryOnly(config.recoveryOnly());
        config.clusterId().ifPresent(manager::clusterId);
        config.startTimeout().ifPresent(manager::startTimeout);
        config.outcomeTimeout().ifPresent(manager::outcomeTimeout);
        config.lifetime().ifPresent(manager::lifetime);
        config.missingBranch().ifPresent(manager::missingBranch);
        host = new NarayanaHost(manager);
        return host;
    }

    /** Without its interfaces, under which the application has to get Quarkus's own manager. */
    @Produces
    @Singleton
    @Typed(VerdictTransactionManager.class)
    VerdictTransactionManager manager(NarayanaHost started) {
        return started.manager();
    }

    /** The migrations have run by now, and the application's observers have not. */
    void start(@Observes @Priority(Interceptor.Priority.LIBRARY_BEFORE) StartupEvent event, NarayanaHost started)
            throws SQLException {
        if (TxControl.getDefaultTimeout() == 0) {
            throw new ConfigurationException("set quarkus.transaction-manager.default-transaction-timeout to at least "
                    + "one second: Verdict has no transactions without a timeout");
        }
        started.manager().setUpTables();
    }

    /** The manager comes first, so that running commits can finish. */
    @PreDestroy
    void stop() {
        if (host != null) {
            host.manager().close();
        }
        if (client != null) {
            client.close();
        }
    }
}
