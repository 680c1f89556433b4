package dev.verdict.jta;

import java.io.PrintWriter;
import java.sql.SQLException;
import java.sql.SQLFeatureNotSupportedException;
import java.util.Objects;
import javax.sql.XAConnection;
import javax.sql.XADataSource;

/** Not for applications. It is public because Agroal accepts only a class, which it instantiates itself. */
public final class PoolSource implements XADataSource {
    @FunctionalInterface
    interface Opener {
        XAConnection open() throws SQLException;
    }

    /** Set while the pool's constructor runs. */
    static final ThreadLocal<Opener> NEXT = new ThreadLocal<>();

    private final Opener opener;

    public PoolSource() {
        opener = Objects.requireNonNull(NEXT.get(), "use VerdictDataSource.builder");
    }

    @Override
    public XAConnection getXAConnection() throws SQLException {
        return opener.open();
    }

    @Override
    public XAConnection getXAConnection(String user, String password) throws SQLException {
        throw new SQLFeatureNotSupportedException("set the user on the XADataSource");
    }

    @Override
    public PrintWriter getLogWriter() {
        return null;
    }

    @Override
    public void setLogWriter(PrintWriter writer) {
    }

    @Override
    public int getLoginTimeout() {
        return 0;
    }

    /** The application's XADataSource keeps its own timeout. */
    @Override
    public void setLoginTimeout(int seconds) {
    }

    @Override
    public java.util.logging.Logger getParentLogger() throws SQLFeatureNotSupportedException {
        throw new SQLFeatureNotSupportedException();
    }
}
