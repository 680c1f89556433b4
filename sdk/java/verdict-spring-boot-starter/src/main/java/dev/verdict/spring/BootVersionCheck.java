package dev.verdict.spring;

import org.springframework.boot.SpringBootVersion;
import org.springframework.context.ApplicationContextInitializer;
import org.springframework.context.ConfigurableApplicationContext;

/** Stops the start on an old Spring Boot, before a missing class or method does. */
final class BootVersionCheck implements ApplicationContextInitializer<ConfigurableApplicationContext> {
    @Override
    public void initialize(ConfigurableApplicationContext context) {
        String version = SpringBootVersion.getVersion();
        if (version != null && version.matches("([12]|3\\.[0-4])\\..*")
                && !"false".equalsIgnoreCase(context.getEnvironment().getProperty("spring.jta.enabled"))) {
            throw new IllegalStateException("Verdict's starter needs Spring Boot 3.5 or later, and this application "
                    + "has " + version + ": upgrade Spring Boot");
        }
    }
}
