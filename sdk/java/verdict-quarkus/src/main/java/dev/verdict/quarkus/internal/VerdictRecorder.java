package dev.verdict.quarkus.internal;

import dev.verdict.quarkus.VerdictConfig;
import io.quarkus.arc.Arc;
import io.quarkus.datasource.common.runtime.DataSourceUtil;
import io.quarkus.runtime.annotations.Recorder;
import io.quarkus.runtime.configuration.ConfigurationException;
import org.eclipse.microprofile.config.ConfigProvider;

/** What the build leaves for the start. */
@Recorder
public class VerdictRecorder {
    public void prepareForTransactions() {
        NoLog.install();
        ListedServices.load(config());
    }

    /** With another server or client, these properties would do nothing, and each service would commit alone. */
    public void checkLibraries(boolean hasRest, boolean hasRestClient) {
        if (config().joinHttpCalls() && !hasRest) {
            throw new ConfigurationException("verdict.join-http-calls needs the extension quarkus-rest: requests to "
                    + "RESTEasy Classic or gRPC cannot join a transaction");
        }
        if (config().services().isPresent() && !hasRestClient) {
            throw new ConfigurationException("verdict.services needs the extension quarkus-rest-client: calls through "
                    + "RESTEasy Classic or gRPC cannot join a transaction");
        }
    }

    /**
     * A reactive pool commits by itself, also within a transaction. Its work runs on event loops, where no check can
     * see that transaction. So the application has to accept this before it starts.
     */
    public void checkReactivePool(String bean, String source) {
        if (!Arc.container().bean(bean).isActive()) {
            return;
        }
        if (hasDisabledTransactions(source)) {
            return;
        }
        boolean isDefault = DataSourceUtil.isDefault(source);
        VerdictConfig.Database own = isDefault ? config().datasource() : config().datasources().get(source);
        if (own.allowReactive()) {
            return;
        }
        String prefix = isDefault ? "verdict.datasource" : "verdict.datasources." + source;
        String reactive = DataSourceUtil.dataSourcePropertyKey(source, "reactive");
        throw new ConfigurationException("the data source " + source + " has a reactive pool, whose work would commit "
                + "by itself within a transaction: use JDBC, and build with " + reactive + "=false. If that work may "
                + "stay outside of transactions, set " + prefix + ".allow-reactive=true");
    }

    private static boolean hasDisabledTransactions(String source) {
        return DataSourceUtil.dataSourcePropertyKeys(source, "jdbc.transactions").stream()
                .flatMap(key -> ConfigProvider.getConfig().getOptionalValue(key, String.class).stream())
                .anyMatch("disabled"::equalsIgnoreCase);
    }

    private static VerdictConfig config() {
        return Arc.container().select(VerdictConfig.class).get();
    }
}
