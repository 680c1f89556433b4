package dev.verdict.clinic.services;

import static org.assertj.core.api.Assertions.assertThat;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import dev.verdict.clinic.Jvm;
import dev.verdict.servers.Await;
import dev.verdict.testing.TestCluster;
import dev.verdict.v1.State;
import jakarta.transaction.Transaction;
import java.io.IOException;
import java.net.URI;
import java.nio.file.Path;
import java.util.Arrays;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.UUID;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.FutureTask;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.condition.EnabledIfEnvironmentVariable;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.boot.SpringApplication;
import org.springframework.cache.Cache;
import org.springframework.cache.concurrent.ConcurrentMapCache;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.Lifecycle;
import org.springframework.context.support.GenericApplicationContext;
import org.springframework.data.redis.cache.RedisCacheConfiguration;
import org.springframework.data.redis.cache.RedisCacheManager;
import org.springframework.data.redis.connection.RedisConnectionFactory;
import org.springframework.data.redis.core.StringRedisTemplate;

/** No cache stays outdated if a called service dies before its caller commits. */
class KilledCachesTest extends ServicesBase {
    private static final List<String> CHANGES = List.of("/evict/", "/put/", "/clear/");
    private static Process redis;
    private static String[] settings;
    private static ConfigurableApplicationContext survivor;
    private static StringRedisTemplate commands;

    @BeforeAll
    static void start() throws IOException {
        redis = new ProcessBuilder(Path.of(TestCluster.binary()).resolveSibling("verdict-test-server").toString(),
                "redis").redirectError(ProcessBuilder.Redirect.INHERIT).start();
        settings = arguments("bank", "--server.port=0",
                "--redis.port=" + URI.create(redis.inputReader().readLine()).getPort());
        survivor = SpringApplication.run(CachingService.class, settings);
        commands = new StringRedisTemplate(survivor.getBean(RedisConnectionFactory.class));
    }

    @AfterAll
    static void stop() throws IOException {
        survivor.close();
        redis.getOutputStream().close();
    }

    private static String atSurvivor(String path) {
        return "http://127.0.0.1:" + survivor.getEnvironment().getProperty("local.server.port") + path;
    }

    private static String read(String path) {
        return bank.http.getForObject(atSurvivor(path), String.class);
    }

    private static Transaction call(String url) throws Exception {
        shop.manager.begin();
        shop.http.postForLocation(url, null);
        return shop.manager.suspend();
    }

    private static void fill(String path) throws InterruptedException {
        assertEquals("100", read(path));
        Await.until("it is cached", () -> !commands.keys("*[a-z]" + path.split("/")[2]).isEmpty());
    }

    private static boolean hasLog() {
        return commands.hasKey("verdict:evictions");
    }

    @Test
    void anotherInstanceEvictsOrTheNextThatStarts() throws Exception {
        ProcessBuilder command = Jvm.command(
                Jvm.classPath().filter(each -> !each.matches(".*(hibernate|jpa|flyway|liquibase)[^/]*jar")),
                CachingService.class.getName());
        command.command().addAll(List.of(settings));
        Process process = command.start();
        Map<String, Transaction> open = new LinkedHashMap<>();
        String last = "/evict/" + account;
        try {
            String url = process.inputReader().lines().peek(System.out::println).filter(line -> line.startsWith("port"))
                    .findFirst().orElseThrow().replace("port ", "http://127.0.0.1:");
            for (String change : CHANGES) {
                String path = change + openAccount();
                open.put(path, call(url + path));
            }
            open.put(last, call(url + last));
        } finally {
            process.destroyForcibly().waitFor();
        }
        // Sweeps before the outcome must keep the log.
        Thread.sleep(1200);
        for (String path : List.copyOf(open.keySet()).subList(0, CHANGES.size())) {
            fill(path);
            open.get(path).commit();
            Await.until(path + " is fresh", () -> read(path).equals("105"));
        }
        Lifecycle sweeps = survivor.getBean("verdictRedisCaches", Lifecycle.class);
        sweeps.stop();
        fill(last);
        shop.manager.resume(open.get(last));
        UUID xid = xidAt(shop);
        shop.manager.commit();
        Await.until("it has ended", () -> client.get(xid).getState() == State.ENDED);
        assertEquals("100", read(last));
        SpringApplication.run(CachingService.class, settings).close();
        assertEquals("105", read(last));
        assertFalse(hasLog());
        sweeps.start();
    }

    @Test
    @EnabledIfEnvironmentVariable(named = "VERDICT_TEST_FULL", matches = "1", disabledReason = "takes long")
    void aLiveServiceKeepsItsPutAndLeavesNoLog() throws Exception {
        Transaction open = call(atSurvivor("/put/" + account));
        assertTrue(hasLog());
        open.commit();
        Await.until("the log is empty", () -> !hasLog());
        bankData.sql("UPDATE account SET balance = 0 WHERE id = " + account);
        assertEquals("105", read("/put/" + account));
    }

    private static void assertRefused(String reason, Runnable change) {
        // As a CacheErrorHandler may, the task drops the error.
        assertThat(assertThrows(RuntimeException.class, () -> WrappersTest.callBank(new FutureTask<>(change, 0))))
                .hasStackTraceContaining(reason);
    }

    @Test
    @EnabledIfEnvironmentVariable(named = "VERDICT_TEST_FULL", matches = "1", disabledReason = "takes long")
    void aRequestIsRefusedIfItsEvictionsCouldNotBeRepeated() {
        ThreadLocal<String> tenant = new ThreadLocal<>();
        RedisCacheManager caches = RedisCacheManager.builder(commands.getConnectionFactory()).cacheDefaults(
                RedisCacheConfiguration.defaultCacheConfig().computePrefixWith(name -> tenant.get() + name)).build();
        FactoriesTest.application(bank).withBean(RedisCacheManager.class, () -> caches)
                .withPropertyValues("verdict.defer-caches=true").run(context -> {
                    Cache cache = context.getBean(RedisCacheManager.class).getCache("owned");
                    commands.opsForValue().set("verdict:evictions", "no set");
                    assertRefused("WRONGTYPE", () -> cache.evict(1));
                    commands.delete("verdict:evictions");
                    assertRefused("TaskDecorator", () -> {
                        cache.get(1);
                        tenant.set("red");
                        cache.put(1, "of red");
                    });
                    assertEquals(Set.of(), commands.keys("*owned*"));
                });
    }

    @ParameterizedTest
    @ValueSource(strings = {"bank", "shop"})
    void aNewInstanceReadsNothingBeforeEarlierBranchesHaveEnded(String resource) throws Exception {
        Service earlier = resource.equals("bank") ? bank : shop;
        Transaction open = call(earlier.url() + "/credit/" + account);
        FutureTask<Long> start = new FutureTask<>(() -> {
            try (var next = SpringApplication.run(Service.class, arguments(resource, "--server.port=0"))) {
                return next.getBean(Service.class).methods.read(account);
            }
        });
        Thread thread = new Thread(start);
        thread.start();
        Await.until("it waits", () -> start.isDone() || Arrays.toString(thread.getStackTrace())
                .matches(".*Backoff.pause.*EarlierBranches.*"));
        assertThrows(TimeoutException.class, () -> start.get(3, TimeUnit.SECONDS));
        open.commit();
        assertEquals(105, start.get());
    }

    @Test
    @EnabledIfEnvironmentVariable(named = "VERDICT_TEST_FULL", matches = "1", disabledReason = "takes long")
    void anInstanceWithCachesDoesNotStartBeforeEarlierBranchesHaveEnded() throws Exception {
        Transaction open = call(bank.url() + "/credit/" + account);
        String[] impatient = arguments("bank", "--server.port=0", "--verdict.start-timeout=3s");
        SpringApplication.run(Service.class, impatient).close();
        SpringApplication caching = new SpringApplication(Service.class);
        caching.addInitializers((GenericApplicationContext context) ->
                context.registerBean(Cache.class, () -> new ConcurrentMapCache("own")));
        assertThat(assertThrows(IllegalStateException.class, () -> caching.run(impatient)))
                .hasMessageContaining("is still prepared after the start timeout");
        open.commit();
    }

    @ParameterizedTest
    @ValueSource(strings = {"other", "sha*"})
    void anUnknownKindOfCacheMustExpire(String expiring) {
        @SuppressWarnings("serial")
        Cache shared = new ConcurrentMapCache("shared", new ConcurrentHashMap<>() { }, true);
        FactoriesTest.application(bank).withBean(Cache.class, () -> shared)
                .withPropertyValues("verdict.defer-caches=true", "verdict.expiring-caches=" + expiring).run(context -> {
                    Cache cache = context.getBean(Cache.class);
                    WrappersTest.callBank(() -> cache.get(1, () -> 1));
                    if (expiring.equals("other")) {
                        assertRefused("verdict.expiring-caches", cache::invalidate);
                    } else {
                        WrappersTest.callBank(cache::invalidate);
                        assertNull(cache.get(1));
                    }
                });
    }
}
