package dev.verdict.program;

import com.fasterxml.jackson.annotation.JsonInclude;
import com.fasterxml.jackson.annotation.JsonProperty;
import java.util.List;

/**
 * A step, or the body of a request. Most fields are null. Beside those that all programs have:
 *
 * @param source the data source of {@code sql}, if it is not the program's
 * @param debit persists an entity with this tag in PostgreSQL, and {@code credit} one in MariaDB
 * @param event fires this text, for the transactional observers
 * @param independent runs these steps with REQUIRES_NEW, and {@code parallel} in a managed executor
 * @param outside runs these steps without a transaction
 * @param early runs this statement on a connection from before the transaction
 * @param foreign enlists a connection to this JDBC URL in Narayana, and runs the step's {@code sql} there
 * @param guarded sends these steps through the client that has a circuit breaker
 * @param plain makes the step's {@code call} with a plain client of Jakarta REST
 * @param grpc checks a service's health through the gRPC client with this name
 */
@JsonInclude(JsonInclude.Include.NON_DEFAULT)
public record Step(
        String sql,
        List<Step> local,
        List<Step> atomic,
        String call,
        List<Step> steps,
        Integer tries,
        Integer attempts,
        @JsonProperty("timeout_ms") Integer timeoutMs,
        @JsonProperty("sleep_ms") Integer sleepMs,
        String fail,
        Integer status,
        @JsonProperty("catch") boolean isCaught,
        String source,
        String debit,
        String credit,
        String event,
        List<Step> independent,
        List<Step> parallel,
        List<Step> outside,
        String early,
        String foreign,
        List<Step> guarded,
        @JsonProperty("plain") boolean isPlain,
        String grpc) {
}
