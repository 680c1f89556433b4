package dev.verdict.quarkus;

import dev.verdict.jta.MissingBranch;
import io.smallrye.config.ConfigMapping;
import io.smallrye.config.WithDefault;
import io.smallrye.config.WithDefaults;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Optional;

/** The properties under {@code verdict.}. Their names and meanings are those of the starter for Spring Boot. */
@ConfigMapping(prefix = "verdict")
public interface VerdictConfig {
    /** The addresses of all nodes. */
    Optional<List<String>> nodes();

    /** With it, the application can start during an outage. */
    Optional<String> clusterId();

    /** How long each step of the start waits for the cluster. */
    Optional<Duration> startTimeout();

    /** Runs transactions without a cluster, and records no decision. */
    @WithDefault("false")
    boolean testMode();

    TlsFiles tls();

    Optional<String> token();

    Optional<Path> tokenFile();

    /** Lets a token go to other machines without TLS. */
    @WithDefault("false")
    boolean insecure();

    /** How long a commit waits for the cluster. */
    Optional<Duration> outcomeTimeout();

    /** The cluster's {@code retention.lifetime}. */
    Optional<Duration> lifetime();

    /** Lets the cluster end deadlocks. */
    @WithDefault("true")
    boolean nameBranches();

    Optional<MissingBranch> missingBranch();

    /** Only settles what other instances have left. */
    @WithDefault("false")
    boolean recoveryOnly();

    /** The hosts, and the configuration keys of REST clients, whose calls join the thread's transaction. */
    Optional<List<String>> services();

    /** Runs requests in their callers' transactions. */
    @WithDefault("false")
    boolean joinHttpCalls();

    /** For the default data source. */
    Database datasource();

    /** For the data sources with names. */
    @WithDefaults
    Map<String, Database> datasources();

    /** PEM files, and the name in the nodes' certificates. */
    interface TlsFiles {
        Optional<Path> ca();

        Optional<Path> cert();

        Optional<Path> key();

        Optional<String> serverName();
    }

    /** What Verdict needs beside the properties under {@code quarkus.datasource}. */
    interface Database {
        /** The name in the cluster. The default is the data source's name, or the database's if it has none. */
        Optional<String> resource();

        /** Names the server of a resource of the kind {@code xa}. */
        Optional<String> identity();

        /** Makes the commit of an unwrapped connection fail in PostgreSQL. */
        @WithDefault("false")
        boolean guardCommit();

        /** Accepts a reactive pool, whose work stays outside of transactions. */
        @WithDefault("false")
        boolean allowReactive();
    }
}
