package dev.verdict.spring;

import dev.verdict.jta.MissingBranch;
import dev.verdict.jta.internal.ServiceNames;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import org.springframework.boot.context.properties.ConfigurationProperties;
import org.springframework.boot.context.properties.bind.DefaultValue;
import org.springframework.transaction.annotation.Isolation;

/**
 * The properties under {@code verdict}. A misspelt one stops the start.
 *
 * @param nodes Addresses of all nodes of the cluster. Defaults to VERDICT_NODES, or 127.0.0.1:7401.
 * @param clusterId Id of the cluster, as 32 hexadecimal digits. With it the application can start during an outage.
 * @param token Token from "verdict token create". Defaults to VERDICT_TOKEN.
 * @param tokenFile File with the token. It is read again when it changes.
 * @param tls TLS to the nodes.
 * @param outcomeTimeout How long a commit waits for the cluster before its outcome is unknown.
 * @param lifetime The cluster's retention.lifetime. A transaction with such a timeout is registered when it begins.
 * @param missingBranch What recovery reports when it has to settle a branch that an xa resource no longer has.
 * @param recoveryOnly Whether to refuse transactions, and only settle what other instances have left.
 * @param datasource The data source of spring.datasource.
 * @param datasources Further data sources by name. Each is a bean such as shopDataSource, injected with a qualifier.
 * @param jms The connection factory of spring.artemis or spring.activemq.
 * @param nonTransactionalDataSources Names of DataSource beans that are meant to stay outside of transactions.
 * @param localTransactionManagers Names of transaction manager beans that are meant to be used instead of Verdict's.
 * @param startTimeout How long each step of the start waits for the cluster. Defaults to 60s. Not used with cluster-id.
 * @param testMode Whether to run without a cluster, and so without recovery. Only for tests.
 * @param services Services whose HTTP calls join the thread's transaction: hosts, host:port, or names of Feign clients.
 * @param joinHttpCalls Whether an HTTP request with a transaction context works in the transaction of its caller.
 * @param compatibility Whether the application was written for JTA. Defaults to plain with
 *     verdict-plain-spring-boot-starter, and otherwise to jta.
 * @param deferCaches Whether caches wait for the outcome of a calling service. Defaults to join-http-calls.
 * @param expiringCaches Names of shared caches that may be outdated until their entries expire. A * matches any text.
 * @param routeEachStatement Whether a routing data source chooses the database for each statement of a transaction.
 * @param nameBranches Whether open branches are named in their databases, so that the cluster can end deadlocks.
 * @param insecure Whether a token may go to other machines without TLS.
 * @param allowDsTransactional Whether beans may use DSTransactional, which commits each database alone.
 */
@ConfigurationProperties(value = "verdict", ignoreUnknownFields = false)
public record VerdictProperties(
        List<String> nodes,
        String clusterId,
        String token,
        Path tokenFile,
        @DefaultValue Tls tls,
        @DefaultValue("30s") Duration outcomeTimeout,
        @DefaultValue("1h") Duration lifetime,
        @DefaultValue("presume-done") MissingBranch missingBranch,
        @DefaultValue("false") boolean recoveryOnly,
        @DefaultValue Datasource datasource,
        @DefaultValue Map<String, FurtherDatasource> datasources,
        @DefaultValue Jms jms,
        @DefaultValue List<String> nonTransactionalDataSources,
        @DefaultValue List<String> localTransactionManagers,
        Duration startTimeout,
        @DefaultValue("false") boolean testMode,
        @DefaultValue List<String> services,
        @DefaultValue("false") boolean joinHttpCalls,
        Compatibility compatibility,
        Boolean deferCaches,
        @DefaultValue List<String> expiringCaches,
        Boolean routeEachStatement,
        @DefaultValue("true") boolean nameBranches,
        @DefaultValue("false") boolean insecure,
        @DefaultValue("false") boolean allowDsTransactional) {
    /** The plain starter changes the default of {@code compatibility}. */
    public VerdictProperties {
        if (compatibility == null
                && VerdictProperties.class.getClassLoader().getResource("META-INF/verdict-plain") != null) {
            compatibility = Compatibility.PLAIN;
        }
        // Such an entry would match no call, and the service would commit by itself.
        for (String service : services) {
            if (service.isBlank() || service.contains("/") || service.contains("*")) {
                throw new IllegalArgumentException("verdict.services has \"" + service + "\": write a host, host:port "
                        + "or the name of a Feign client, without a scheme, a path or a wildcard");
            }
        }
    }

    static <T> T require(T value, String property, String meaning) {
        if (value == null) {
            throw new IllegalStateException("set " + property + " to " + meaning);
        }
        return value;
    }

    boolean isPlain() {
        return compatibility == Compatibility.PLAIN;
    }

    boolean routesEachStatement() {
        return Boolean.TRUE.equals(routeEachStatement);
    }

    /** Takes a name, or a host with or without its port. */
    boolean listsService(String service) {
        return ServiceNames.isListed(services, service);
    }

    boolean defersCaches() {
        return deferCaches == null ? joinHttpCalls : deferCaches;
    }

    /** The kind of transaction manager for which an application was written. */
    public enum Compatibility {
        /** Plain Spring Boot's, such as JpaTransactionManager. */
        PLAIN,
        /** One for JTA, such as Atomikos or Narayana. */
        JTA
    }

    /**
     * TLS to the nodes. Defaults to VERDICT_CA, VERDICT_CERT, VERDICT_KEY and VERDICT_SERVER_NAME.
     *
     * @param ca PEM file with the certificate of the cluster's authority.
     * @param cert PEM file with the certificate of this application. Not needed with a token.
     * @param key PEM file with its private key.
     * @param serverName Name in the certificates of the nodes: nodes.shop for the cluster shop.
     */
    public record Tls(Path ca, Path cert, Path key, String serverName) {
    }

    /**
     * A pool of JDBC connections.
     *
     * @param minSize Number of connections that stay open when they are idle.
     * @param maxSize Largest number of connections. A suspended transaction keeps its connection.
     * @param acquisitionTimeout How long to wait for a free connection.
     * @param maxLifetime When a connection is replaced. Zero means never.
     * @param isolation Isolation level of its connections. Defaults to that of the driver.
     */
    public record Pool(
            @DefaultValue("0") int minSize,
            @DefaultValue("10") int maxSize,
            @DefaultValue("30s") Duration acquisitionTimeout,
            @DefaultValue("30m") Duration maxLifetime,
            @DefaultValue("default") Isolation isolation) {
    }

    /**
     * The data source that Spring Boot configures.
     *
     * @param resource Name of the database in the cluster.
     * @param identity Name of the server, equal in all instances. Not for PostgreSQL, MariaDB and MySQL.
     * @param pool Its pool.
     * @param guardCommit Whether an unwrapped connection's commit fails in PostgreSQL. SET TRANSACTION fails too.
     */
    public record Datasource(
            String resource,
            @DefaultValue("") String identity,
            @DefaultValue Pool pool,
            @DefaultValue("false") boolean guardCommit) {
    }

    /**
     * A further data source.
     *
     * @param resource Name of the database in the cluster. Defaults to the name of the data source.
     * @param url JDBC URL. Not set if the application makes the bean itself, with the XADataSourceWrapper.
     * @param username User of the database.
     * @param password Password of that user.
     * @param xaDataSourceClassName Class of the driver's XADataSource. Defaults to that of the URL.
     * @param xaProperties Further properties of the XADataSource.
     * @param identity Name of the server, equal in all instances. Not for PostgreSQL, MariaDB and MySQL.
     * @param pool Its pool.
     * @param guardCommit Whether an unwrapped connection's commit fails in PostgreSQL. SET TRANSACTION fails too.
     */
    public record FurtherDatasource(
            String resource,
            String url,
            String username,
            String password,
            String xaDataSourceClassName,
            @DefaultValue Map<String, String> xaProperties,
            @DefaultValue("") String identity,
            @DefaultValue Pool pool,
            @DefaultValue("false") boolean guardCommit) {
        /** Without the secrets. */
        @Override
        public String toString() {
            return "FurtherDatasource[resource=" + resource + "]";
        }
    }

    /**
     * The JMS connection factory that Spring Boot configures.
     *
     * @param resource Name of the broker in the cluster, of the kind xa.
     * @param identity Name of the broker's journal, equal in all instances. Artemis needs none.
     * @param maxConnections Largest number of connections.
     * @param maxSessions Largest number of sessions of each connection.
     */
    public record Jms(
            String resource,
            @DefaultValue("") String identity,
            @DefaultValue("1") int maxConnections,
            @DefaultValue("500") int maxSessions) {
    }

    /** Without the secrets. */
    @Override
    public String toString() {
        return "VerdictProperties[nodes=" + nodes + "]";
    }
}
