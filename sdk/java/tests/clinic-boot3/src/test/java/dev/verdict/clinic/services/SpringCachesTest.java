package dev.verdict.clinic.services;

import static org.junit.jupiter.api.Assertions.assertDoesNotThrow;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertSame;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import dev.verdict.servers.Await;
import dev.verdict.spring.VerdictGrpc;
import java.util.List;
import java.util.Random;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.TimeUnit;
import java.util.function.Supplier;
import java.util.stream.Stream;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.aop.support.AopUtils;
import org.springframework.boot.SpringApplication;
import org.springframework.cache.Cache;
import org.springframework.cache.CacheManager;
import org.springframework.cache.annotation.CacheEvict;
import org.springframework.cache.annotation.CachePut;
import org.springframework.cache.annotation.Cacheable;
import org.springframework.cache.annotation.CachingConfigurer;
import org.springframework.cache.annotation.EnableCaching;
import org.springframework.cache.caffeine.CaffeineCache;
import org.springframework.cache.caffeine.CaffeineCacheManager;
import org.springframework.cache.concurrent.ConcurrentMapCache;
import org.springframework.cache.concurrent.ConcurrentMapCacheManager;
import org.springframework.cache.transaction.TransactionAwareCacheManagerProxy;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.transaction.UnexpectedRollbackException;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/** Spring's caches in a called service show each reader what the database would. */
class SpringCachesTest extends ServicesBase {
    private static final String NAME = "balances";
    private static Service service;
    private static Balances balances;
    /** As an application keeps it from its start. */
    private static Cache cache;
    private static volatile boolean isTransactionAware;

    @EnableCaching
    @Configuration
    static class Caching implements CachingConfigurer {
        @Bean
        CaffeineCacheManager caffeine() {
            return new CaffeineCacheManager();
        }

        @Bean
        @Override
        public CacheManager cacheManager() {
            CacheManager caffeine = caffeine();
            return new TransactionAwareCacheManagerProxy(caffeine) {
                @Override
                public Cache getCache(String name) {
                    return isTransactionAware ? super.getCache(name) : caffeine.getCache(name);
                }
            };
        }
    }

    @Transactional
    static class Balances {
        private final JdbcTemplate jdbc;

        Balances(JdbcTemplate jdbc) {
            this.jdbc = jdbc;
        }

        public long query(int id) {
            return jdbc.queryForObject("SELECT balance FROM account WHERE id = ?", Long.class, id);
        }

        public long add(int id) {
            jdbc.update("UPDATE account SET balance = balance + 1 WHERE id = ?", id);
            return query(id);
        }

        @Cacheable(NAME)
        public long read(int id) {
            return query(id);
        }

        @Cacheable(cacheNames = NAME, sync = true)
        public long readOnce(int id) {
            return query(id);
        }

        @CachePut(NAME)
        public long put(int id) {
            return add(id);
        }

        @CacheEvict(NAME)
        public void evict(int id) {
            add(id);
        }

        @CacheEvict(cacheNames = NAME, allEntries = true)
        public void clear(int id) {
            add(id);
        }
    }

    @BeforeAll
    static void start() {
        service = SpringApplication.run(new Class<?>[] {Service.class, Caching.class, Balances.class},
                arguments("bank", "--server.port=0")).getBean(Service.class);
        balances = service.context.getBean(Balances.class);
        cache = service.context.getBean(CaffeineCacheManager.class).getCache(NAME);
    }

    @AfterAll
    static void stop() {
        service.context.close();
    }

    private static <T> T elsewhere(Supplier<T> work) {
        return CompletableFuture.supplyAsync(work, task -> new Thread(task).start()).join();
    }

    /** Returns after the service has applied the outcome. */
    private static void call(String transport, boolean commits, Runnable work, Runnable beforeOutcome) {
        CompletableFuture<Void> applied = new CompletableFuture<>();
        Runnable caller = () -> shop.methods.run(() -> {
            shop.call(transport, service, () -> {
                work.run();
                service.methods.run(() -> TransactionSynchronizationManager.registerSynchronization(
                        new TransactionSynchronization() {
                            @Override
                            public void afterCompletion(int status) {
                                applied.complete(null);
                            }
                        }));
            });
            beforeOutcome.run();
            if (!commits) {
                shop.manager.setRollbackOnly();
            }
        });
        if (commits) {
            caller.run();
        } else {
            assertThrows(UnexpectedRollbackException.class, caller::run);
        }
        applied.orTimeout(30, TimeUnit.SECONDS).join();
    }

    private void step(String word) {
        switch (word) {
            case "read" -> assertEquals(balances.query(account), balances.read(account));
            case "readOnce" -> assertEquals(balances.query(account), balances.readOnce(account));
            case "rival" -> assertEquals(elsewhere(() -> balances.query(account)),
                    elsewhere(() -> balances.read(account)));
            case "put" -> balances.put(account);
            case "evict" -> balances.evict(account);
            case "clear" -> balances.clear(account);
            case "byHand" -> cache.put(account, balances.add(account));
            case "missAndPut" -> cache.put(account, cache.get(account) == null ? balances.add(account) : null);
            default -> throw new AssertionError(word);
        }
    }

    @ParameterizedTest
    @ValueSource(booleans = {false, true})
    void nobodySeesOutdatedOrUncommittedValues(boolean isAware) throws Exception {
        isTransactionAware = isAware;
        List<String> words = List.of("read", "readOnce", "rival", "put", "evict", "clear", "byHand");
        Random random = new Random(1);
        for (int run = 0; run < (System.getenv("VERDICT_TEST_FULL") == null ? 30 : 300); run++) {
            List<String> steps = Stream.generate(() -> words.get(random.nextInt(words.size()))).limit(4).toList();
            boolean isReadMeanwhile = random.nextBoolean();
            account = openAccount();
            if (random.nextBoolean()) {
                step("read");
            }
            call(run % 2 == 0 ? "http" : "grpc", random.nextBoolean(), () -> steps.forEach(this::step), () -> {
                if (isReadMeanwhile) {
                    step("rival");
                }
            });
            assertEquals(bankData.balance(account), balances.read(account), steps.toString());
        }
    }

    @ParameterizedTest
    @ValueSource(strings = {"put", "byHand", "missAndPut"})
    void aPutWaitsForTheCommit(String word) throws Exception {
        isTransactionAware = false;
        call("http", true, () -> step(word), () -> assertNull(cache.get(account)));
        assertEquals(101L, cache.get(account, Long.class));
    }

    /** So the eviction of another instance, which waits for the row, comes after it. */
    @Test
    void aPutComesWhileTheRowIsLocked() {
        List<Boolean> wasUnlocked = new CopyOnWriteArrayList<>();
        Cache shared = new ConcurrentMapCache(NAME) {
            @Override
            public void put(Object key, Object value) {
                wasUnlocked.add(assertDoesNotThrow(() -> bankData.isUnlocked(account)));
            }
        };
        FactoriesTest.application(service).withPropertyValues("verdict.defer-caches=true")
                .withBean(Cache.class, () -> shared).run(context -> call("grpc", true,
                        () -> context.getBean(Cache.class).put(account, balances.add(account)), () -> { }));
        assertEquals(List.of(false), wasUnlocked);
    }

    /** As another instance would, the test evicts behind the starter's back. */
    @ParameterizedTest
    @CsvSource({"read, false", "readOnce, false", "read, true", "readOnce, true"})
    void aLoadedValueIsStoredAtOnceOrNever(String word, boolean hasWritten) throws Exception {
        isTransactionAware = false;
        int other = openAccount();
        call("http", true, () -> {
            if (hasWritten) {
                balances.add(other);
            }
            step(word);
        }, () -> {
            assertEquals(hasWritten, cache.get(account) == null);
            elsewhere(() -> balances.add(account));
            ((CaffeineCache) cache).getNativeCache().invalidate(account);
        });
        step("read");
    }

    @Test
    void aValueThatChangesAfterItsPutIsNotStored() {
        List<StringBuilder> changed = List.of(new StringBuilder("name"));
        Account kept = new Account();
        call("http", true, () -> {
            cache.put("changed", changed);
            cache.put("kept", kept);
            changed.get(0).append(" masked");
        }, () -> { });
        assertNull(cache.get("changed"));
        assertSame(kept, cache.get("kept").get());
    }

    @Test
    void aRequestSeesWhatItsIndependentMethodEvicts() {
        isTransactionAware = false;
        call("grpc", true, () -> {
            step("read");
            service.methods.runAlone(() -> step("evict"));
            step("read");
        }, () -> { });
    }

    @Test
    void aCacheManagerThatIsNoBeanStopsTheStart() {
        FactoriesTest.application(service).withPropertyValues("verdict.defer-caches=true")
                .withBean(CachingConfigurer.class, () -> new CachingConfigurer() {
                    @Override
                    public CacheManager cacheManager() {
                        return new ConcurrentMapCacheManager();
                    }
                }).run(context -> assertTrue(context.getStartupFailure().getMessage().contains("add @Bean")));
    }

    @ParameterizedTest
    @ValueSource(strings = {"put", "evict", "clear"})
    void aValueThatAnotherRequestHasOutdatedIsNotStored(String word) {
        isTransactionAware = false;
        for (boolean isJoined : List.of(false, true)) {
            Runnable change = isJoined ? () -> call("grpc", true, () -> step(word), () -> { }) : () -> step(word);
            call("http", true, () -> cache.put(account, balances.query(account)), () -> elsewhere(() -> {
                change.run();
                return null;
            }));
            step("read");
        }
    }

    /** The rows of the further service become visible after this one's listeners have run. */
    @Test
    void anEvictionIsRepeatedWhenAFurtherServiceHasCommitted() throws Exception {
        isTransactionAware = false;
        CompletableFuture<Long> refilled = new CompletableFuture<>();
        call("http", true, () -> service.methods.run(() -> {
            service.call("grpc", bank, () -> {
                bank.methods.add(account, 5);
                bank.manager.synchronizationRegistry().putResource(Runnable.class, (Runnable) refilled::join);
            });
            cache.evict(account);
            service.context.publishEvent((Runnable) () -> refilled.complete(elsewhere(() -> balances.read(account))));
        }), () -> { });
        refilled.join();
        Await.until("it is fresh", () -> balances.read(account) == 105);
    }

    /** So a cache that outlives the service has no old value after a kill. */
    @Test
    void aReplacedValueIsRemovedBeforeTheReply() {
        isTransactionAware = false;
        step("read");
        call("http", true, () -> step("put"), () -> assertNull(cache.get(account)));
    }

    @Test
    void putIfAbsentActsAtOnceAndARollbackUndoesIt() {
        call("http", false, () -> assertNull(cache.putIfAbsent(account, 1L)),
                () -> assertEquals(1L, cache.putIfAbsent(account, 2L).get()));
        assertNull(cache.get(account));
    }

    @Test
    void aCacheKeepsItsClassAndItsFinalMethods() {
        cache.put(account, 1L);
        assertEquals(NAME, cache.getName());
        assertEquals(1L, ((CaffeineCache) cache).getNativeCache().getIfPresent(account));
    }

    @Test
    void aServiceForGrpcAloneMustChoose() {
        var application = FactoriesTest.application(service)
                .withBean(CacheManager.class, ConcurrentMapCacheManager::new);
        application.run(context -> {
            assertFalse(AopUtils.isAopProxy(context.getBean(CacheManager.class)));
            assertTrue(assertThrows(IllegalStateException.class, context.getBean(VerdictGrpc.class)::serverInterceptor)
                    .getMessage().contains("verdict.defer-caches"));
        });
        for (boolean defers : List.of(true, false)) {
            application.withPropertyValues("verdict.defer-caches=" + defers).run(context -> {
                context.getBean(VerdictGrpc.class).serverInterceptor();
                Cache own = context.getBean(CacheManager.class).getCache(NAME);
                call("grpc", false, () -> own.put(1, 1), () -> { });
                assertEquals(defers, own.get(1) == null);
            });
        }
    }
}
