package dev.verdict.program;

import dev.verdict.jta.VerdictTransactionManager;
import io.quarkus.narayana.jta.QuarkusTransaction;
import io.smallrye.mutiny.Uni;
import jakarta.inject.Inject;
import jakarta.transaction.Transactional;
import jakarta.ws.rs.POST;
import jakarta.ws.rs.Path;
import java.sql.Connection;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.util.List;
import java.util.Objects;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.stream.Collectors;
import java.util.stream.Stream;

@Path("")
public class Endpoints {
    public record Result(String end, int attempts, String text) {
    }

    @Inject
    Steps steps;
    @Inject
    Observers observers;
    @Inject
    VerdictTransactionManager manager;

    @POST
    @Path("run")
    public String run(Step body) {
        steps.run(body.steps());
        return "done";
    }

    @POST
    @Path("later")
    public Uni<String> runLater(Step body) {
        return Uni.createFrom().item("done");
    }

    @POST
    @Path("begin")
    public Result begin(Step body) {
        AtomicInteger attempts = new AtomicInteger();
        try {
            manager.retrying(body.attempts(), () -> QuarkusTransaction.requiringNew()
                    .timeout(Math.ceilDiv(body.timeoutMs(), 1000)).call(() -> {
                        attempts.incrementAndGet();
                        steps.run(body.steps());
                        return null;
                    }));
            return new Result("committed", attempts.get(), "");
        } catch (RuntimeException error) {
            return new Result("failed", attempts.get(), describe(error).collect(Collectors.joining("\n")));
        }
    }

    private static Stream<String> describe(Throwable error) {
        return Stream.iterate(error, Objects::nonNull, Throwable::getCause).flatMap(each -> Stream.concat(
                Stream.of(each.toString()), Stream.of(each.getSuppressed()).flatMap(Endpoints::describe)));
    }

    @POST
    @Path("seen")
    public List<String> seen() {
        return observers.seen;
    }

    /** Returns the first value of the query {@code sql}, within a transaction. */
    @POST
    @Path("value")
    @Transactional
    public String value(Step query) throws SQLException {
        try (Connection connection = steps.find(query.source()).getConnection();
                ResultSet rows = connection.createStatement().executeQuery(query.sql())) {
            rows.next();
            return rows.getString(1);
        }
    }
}
