package dev.verdict.jta;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.lang.reflect.InvocationHandler;
import java.lang.reflect.Proxy;
import java.sql.Connection;
import java.sql.SQLException;
import org.junit.jupiter.api.Test;
import org.postgresql.core.BaseConnection;
import org.postgresql.core.QueryExecutor;
import org.postgresql.core.TransactionState;

/** Drivers that lack what the probe looks for. {@link DeadlocksTest} runs a COPY with the real one. */
class PgJdbcTest {
    private static <T> T fake(Class<T> type, InvocationHandler handler) {
        return type.cast(Proxy.newProxyInstance(PgJdbcTest.class.getClassLoader(), new Class<?>[] {type}, handler));
    }

    @Test
    void versionWithoutThePrivateFieldStillShowsItsState() {
        Connection connection = fake(BaseConnection.class, (self, method, arguments) -> switch (method.getName()) {
            case "getTransactionState" -> TransactionState.OPEN;
            case "getQueryExecutor" -> fake(QueryExecutor.class, (executor, call, values) -> null);
            default -> self;
        });
        PgJdbc driver = PgJdbc.probe("bank", connection);
        assertEquals("OPEN", driver.state());
        assertTrue(driver.mayBeCopying());
    }

    @Test
    void otherDriverShowsNothing() {
        PgJdbc driver = PgJdbc.probe("bank", fake(Connection.class, (self, method, arguments) -> {
            throw new SQLException("not a wrapper");
        }));
        assertEquals("", driver.state());
        assertTrue(driver.mayBeCopying());
    }
}
