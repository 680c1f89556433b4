package dev.verdict.program;

import io.agroal.api.AgroalPoolInterceptor;
import jakarta.enterprise.context.ApplicationScoped;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;

/** Clears a setting of the default data source's connections, as for row-level security. */
@ApplicationScoped
public class TenantReset implements AgroalPoolInterceptor {
    @Override
    public void onConnectionReturn(Connection connection) {
        try (Statement statement = connection.createStatement()) {
            statement.execute("RESET app.tenant");
        } catch (SQLException error) {
            throw new IllegalStateException(error);
        }
    }
}
