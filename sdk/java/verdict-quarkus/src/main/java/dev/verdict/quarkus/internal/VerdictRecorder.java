package dev.verdict.quarkus.internal;

import dev.verdict.quarkus.VerdictConfig;
import io.quarkus.arc.Arc;
import io.quarkus.runtime.annotations.Recorder;
import io.quarkus.runtime.configuration.ConfigurationException;

/** What the build leaves for the start. */
@Recorder
public class VerdictRecorder {
    public void replaceNarayanasLog() {
        NoLog.install();
    }

    /** With another server or client, these properties would do nothing, and each service would commit alone. */
    public void checkLibraries(boolean hasRest, boolean hasRestClient) {
        VerdictConfig config = Arc.container().select(VerdictConfig.class).get();
        if (config.joinHttpCalls() && !hasRest) {
            throw new ConfigurationException("verdict.join-http-calls needs the extension quarkus-rest");
        }
        if (config.services().isPresent() && !hasRestClient) {
            throw new ConfigurationException("verdict.services needs the extension quarkus-rest-client");
        }
    }
}
