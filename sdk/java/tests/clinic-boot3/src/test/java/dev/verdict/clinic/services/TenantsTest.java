package dev.verdict.clinic.services;

import static org.junit.jupiter.api.Assertions.assertEquals;

import java.util.List;
import java.util.Objects;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.function.Consumer;
import org.hibernate.context.spi.CurrentTenantIdentifierResolver;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.springframework.boot.SpringApplication;
import org.springframework.core.task.TaskDecorator;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/** Listeners work for the right tenant. */
public class TenantsTest extends JpaBase {
    static final ThreadLocal<String> TENANT = new InheritableThreadLocal<>();
    static volatile boolean isPassedOn;
    private static Service service;

    @SuppressWarnings("rawtypes") // Hibernate 6.2 has no type parameter.
    public static class Resolver implements CurrentTenantIdentifierResolver {
        @Override
        public String resolveCurrentTenantIdentifier() {
            return Objects.requireNonNullElse(TENANT.get(), "public");
        }

        @Override
        public boolean validateExistingCurrentSessions() {
            return false;
        }
    }

    static class Decorator implements TaskDecorator {
        @Override
        public Runnable decorate(Runnable task) {
            String tenant = TENANT.get();
            return !isPassedOn ? task : () -> {
                TENANT.set(tenant);
                try {
                    task.run();
                } finally {
                    TENANT.remove();
                }
            };
        }
    }

    @BeforeAll
    static void start() {
        service = SpringApplication.run(new Class<?>[] {Service.class, Decorator.class}, arguments("bank",
                "--server.port=0", "--spring.jpa.properties.hibernate.tenant_identifier_resolver="
                + Resolver.class.getName())).getBean(Service.class);
    }

    @AfterAll
    static void stop() {
        service.context.close();
    }

    @Test
    void aListenerLoadsLazilyAndCanChangeTheTenant() throws Exception {
        isPassedOn = true;
        String text = "red write{ load after{ items tenant new{ tenant } blue write{ tenant } without{ tenant } } }";
        for (Consumer<Runnable> caller : List.<Consumer<Runnable>>of(Runnable::run, shop.methods::run)) {
            assertEquals(List.of("tea", "red", "red", "blue", "blue"), call(service, text, "grpc", caller).seen());
        }
    }

    @Test
    void aCalledServiceRefusesListenersThatWouldLoseTheTenant() throws Exception {
        isPassedOn = false;
        Result refused = call(service, "red write{ insert afterCommit{ new{ insert } } }", "grpc", shop.methods::run);
        assertEquals(new Result(false, List.of(), List.of("(1,0,first)"), List.of()), refused);
        assertEquals(2, call(service, "red write{ insert }", "grpc", shop.methods::run).rows().size());
    }

    @Test
    void aListenerInheritsNothingFromTheRequestThatHasStartedItsThread() throws Exception {
        var seen = new CompletableFuture<Optional<String>>();
        try (var fresh = SpringApplication.run(Service.class, arguments("bank", "--server.port=0"))) {
            Service other = fresh.getBean(Service.class);
            shop.methods.run(() -> shop.call("grpc", other, () -> other.methods.run(() -> {
                TENANT.set("red");
                TransactionSynchronizationManager.registerSynchronization(new TransactionSynchronization() {
                    @Override
                    public void afterCommit() {
                        seen.complete(Optional.ofNullable(TENANT.get()));
                    }
                });
            })));
            assertEquals(Optional.empty(), seen.get());
        }
    }
}
