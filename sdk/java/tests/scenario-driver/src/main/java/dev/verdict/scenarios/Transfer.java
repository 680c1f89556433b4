package dev.verdict.scenarios;

import com.google.gson.JsonArray;
import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import dev.verdict.Verdict;
import dev.verdict.jta.VerdictDataSource;
import jakarta.transaction.HeuristicMixedException;
import jakarta.transaction.RollbackException;
import jakarta.transaction.TransactionManager;
import java.net.URI;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.UUID;
import java.util.stream.Stream;
import javax.sql.DataSource;
import javax.sql.XADataSource;
import org.mariadb.jdbc.MariaDbDataSource;
import org.postgresql.xa.PGXADataSource;

/** A JTA transaction of the driver's thread. Its pools end with the process. */
final class Transfer {
    final UUID xid;
    private final Verdict verdict;
    private final TransactionManager manager;

    /** Begins the transaction, and does the work. */
    Transfer(Verdict verdict, JsonArray work) throws Exception {
        this.verdict = verdict;
        Managers managers = Managers.start(verdict);
        manager = managers.called();
        List<JsonObject> parts = work.asList().stream().map(JsonElement::getAsJsonObject).toList();
        List<DataSource> pools = new ArrayList<>();
        for (JsonObject part : parts) {
            XADataSource source = makeSource(URI.create(part.get("url").getAsString()));
            // A probe would meet the faults that the scenario has set for the transfer.
            pools.add(VerdictDataSource.builder(managers.verdict(), part.get("resource").getAsString(), source)
                    .probe(false).build());
        }
        manager.begin();
        xid = (UUID) managers.verdict().synchronizationRegistry().getTransactionKey();
        for (int i = 0; i < parts.size(); i++) {
            try (Connection db = pools.get(i).getConnection(); Statement statement = db.createStatement()) {
                statement.execute(parts.get(i).get("sql").getAsString());
            }
        }
    }

    static XADataSource makeSource(URI url) throws SQLException {
        String address = "://" + url.getHost() + ":" + url.getPort() + url.getPath() + "?user=" + url.getUserInfo();
        if (!url.getScheme().startsWith("postgres")) {
            return new MariaDbDataSource("jdbc:mariadb" + address);
        }
        PGXADataSource source = new PGXADataSource();
        source.setUrl("jdbc:postgresql" + address + "&sslmode=disable");
        return source;
    }

    /** JTA cannot repeat a commit, so a second call looks the outcome up. */
    Map<String, Object> commit() throws Exception {
        if (manager.getTransaction() == null) {
            return Driver.describe(verdict.status(xid));
        }
        try {
            manager.commit();
            return Map.of("outcome", "COMMITTED");
        } catch (HeuristicMixedException error) {
            // Narayana has no exception of its own for an unknown outcome.
            throw Stream.of(error.getSuppressed()).map(Throwable::getCause).filter(Exception.class::isInstance)
                    .map(Exception.class::cast).findFirst().orElse(error);
        } catch (RollbackException told) {
            // Narayana's exception has Verdict's as its cause.
            RollbackException error = told.getCause() instanceof RollbackException own ? own : told;
            // The cluster does not learn of a refusal before the first prepare. The application has the SQLSTATE.
            if (error.getCause() != null && error.getCause().getCause() instanceof SQLException refusal) {
                return Map.of("outcome", "ABORTED", "code", "REFUSED", "source_code", refusal.getSQLState(),
                        "reason", error.getMessage(), "retryable", refusal.getSQLState().matches("40...|55P03"));
            }
            return Driver.describe(verdict.status(xid));
        }
    }
}
