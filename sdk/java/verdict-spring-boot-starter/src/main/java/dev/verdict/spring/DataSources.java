package dev.verdict.spring;

import dev.verdict.jta.VerdictDataSource;
import dev.verdict.jta.VerdictTransactionManager;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.Collection;
import java.util.List;
import javax.sql.DataSource;
import javax.sql.XADataSource;
import org.springframework.jdbc.datasource.DelegatingDataSource;
import org.springframework.jdbc.datasource.lookup.AbstractRoutingDataSource;
import org.springframework.transaction.annotation.Isolation;

/** Makes Verdict's pools, and finds them behind wrappers and routers. */
final class DataSources {
    private DataSources() {
    }

    static DataSource pool(VerdictTransactionManager manager, XADataSource source, String identity,
            VerdictProperties.Pool pool, boolean guardCommit, String resource) throws SQLException {
        VerdictDataSource.Builder builder = VerdictDataSource.builder(manager, resource, source).identity(identity)
                .guardCommit(guardCommit).minSize(pool.minSize()).maxSize(pool.maxSize())
                .acquisitionTimeout(pool.acquisitionTimeout()).maxLifetime(pool.maxLifetime());
        if (pool.isolation() != Isolation.DEFAULT) {
            builder.isolation(pool.isolation().value());
        }
        return builder.build();
    }

    /** For use while beans are being made. It does not see through all wrappers. */
    static boolean isVerdicts(DataSource source) {
        Collection<DataSource> targets = SpringJdbc.findTargets(source);
        return targets == null || targets.isEmpty()
                ? wrapsVerdict(source) : targets.stream().allMatch(DataSources::isVerdicts);
    }

    static boolean wrapsVerdict(DataSource source) {
        try {
            return source.isWrapperFor(VerdictDataSource.class);
        } catch (SQLException | RuntimeException error) {
            return false;
        }
    }

    /** Loaded only if spring-jdbc is present. */
    static final class SpringJdbc {
        /** Null if the targets are not known. */
        static Collection<DataSource> findTargets(DataSource source) {
            if (source instanceof DelegatingDataSource wrapper && wrapper.getTargetDataSource() != null) {
                return List.of(wrapper.getTargetDataSource());
            }
            if (!(source instanceof AbstractRoutingDataSource router)) {
                return null;
            }
            List<DataSource> targets = new ArrayList<>();
            try {
                targets.addAll(router.getResolvedDataSources().values());
            } catch (IllegalStateException unresolved) {
                // A subclass finds its targets while the application runs.
                return List.of();
            }
            if (router.getResolvedDefaultDataSource() != null) {
                targets.add(router.getResolvedDefaultDataSource());
            }
            return targets;
        }
    }
}
