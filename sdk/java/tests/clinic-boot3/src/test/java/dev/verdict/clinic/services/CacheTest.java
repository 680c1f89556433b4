package dev.verdict.clinic.services;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import jakarta.persistence.EntityManagerFactory;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CopyOnWriteArrayList;
import javax.sql.DataSource;
import org.hibernate.SessionFactory;
import org.hibernate.boot.spi.SessionFactoryOptions;
import org.hibernate.cache.cfg.spi.DomainDataRegionBuildingContext;
import org.hibernate.cache.cfg.spi.DomainDataRegionConfig;
import org.hibernate.cache.spi.DomainDataRegion;
import org.hibernate.cache.spi.support.DomainDataRegionImpl;
import org.hibernate.cache.spi.support.DomainDataStorageAccess;
import org.hibernate.cache.spi.support.RegionFactoryTemplate;
import org.hibernate.cache.spi.support.StorageAccess;
import org.hibernate.engine.spi.SessionFactoryImplementor;
import org.hibernate.engine.spi.SharedSessionContractImplementor;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.boot.SpringApplication;
import org.springframework.orm.jpa.LocalContainerEntityManagerFactoryBean;

/** Hibernate's second-level cache in a called service, with each of its strategies over a map. */
public class CacheTest extends JpaBase {
    private static class Storage implements DomainDataStorageAccess {
        private final Map<Object, Object> entries = new ConcurrentHashMap<>();

        @Override
        public Object getFromCache(Object key, SharedSessionContractImplementor session) {
            return entries.get(key);
        }

        @Override
        public void putIntoCache(Object key, Object value, SharedSessionContractImplementor session) {
            entries.put(key, value);
        }

        @Override
        public boolean contains(Object key) {
            return entries.containsKey(key);
        }

        @Override
        public void evictData() {
            entries.clear();
        }

        @Override
        public void evictData(Object key) {
            entries.remove(key);
        }

        @Override
        public void release() {
        }
    }

    @SuppressWarnings("serial")
    public static class Regions extends RegionFactoryTemplate {
        @Override
        public DomainDataRegion buildDomainDataRegion(
                DomainDataRegionConfig config, DomainDataRegionBuildingContext in) {
            return new DomainDataRegionImpl(config, this, new Storage(), getImplicitCacheKeysFactory(), in);
        }

        @Override
        protected StorageAccess createQueryResultsRegionStorageAccess(String name, SessionFactoryImplementor factory) {
            return new Storage();
        }

        @Override
        protected StorageAccess createTimestampsRegionStorageAccess(String name, SessionFactoryImplementor factory) {
            return new Storage();
        }

        @Override
        protected void prepareForUse(SessionFactoryOptions options, Map<String, Object> settings) {
        }

        @Override
        protected void releaseFromUse() {
        }
    }

    /** Returns what the service sees, and then what a later request does. */
    private static List<String> run(Service service, String transport, String before, String text, boolean commits)
            throws Exception {
        return run(service, transport, before, text, "read{ }", commits);
    }

    private static List<String> run(Service service, String transport, String before, String text, String meanwhile,
            boolean commits) throws Exception {
        service.context.getBean(EntityManagerFactory.class).unwrap(SessionFactory.class).getCache().evictAllRegions();
        JpaProgram program = program(service.context);
        // The last listener shows that the service has ended its work.
        Result result = observe(program, text + " write{ after{ } }", work -> {
            program(service.context).run(before);
            shop.methods.run(() -> {
                shop.call(transport, service, work);
                CompletableFuture.runAsync(() -> program(service.context).run(meanwhile)).join();
                if (!commits) {
                    shop.manager.setRollbackOnly();
                }
            });
        });
        assertEquals(commits, result.hasSucceeded());
        program.run("read{ load see query }");
        return program.seen;
    }

    @ParameterizedTest
    @ValueSource(strings = {"read-write", "nonstrict-read-write", "transactional"})
    void nobodySeesOutdatedOrUncommittedEntries(String strategy) throws Exception {
        String prefix = "--spring.jpa.properties.hibernate.";
        try (var context = SpringApplication.run(Service.class, arguments("bank", "--server.port=0",
                "--verdict.expiring-caches=*",
                prefix + "cache.region.factory_class=" + Regions.class.getName(), prefix + "cache.use_query_cache=true",
                prefix + "classcache." + Basket.class.getName() + "=" + strategy))) {
            Service service = context.getBean(Service.class);
            String warm = "read{ load query }";
            for (String transport : List.of("http", "grpc")) {
                assertEquals(List.of("updated", "updated", "updated", "updated"), run(service, transport, warm,
                        "write{ update after{ new{ load see } } } read{ load see }", true));
                assertEquals(List.of("change 2", "change 2", "change 2"),
                        run(service, transport, warm, "write{ load change } query", true));
                assertEquals(List.of("sql", "sql", "first", "first"),
                        run(service, transport, "read{ }", "write{ sqlUpdate } read{ load see query }", false));
                assertEquals(List.of("sql", "sql", "0 added", "first", "first"), run(service, transport, "read{ }",
                        "write{ sqlUpdate } sessionLoad statelessLoad", false));
                assertEquals(List.of("sql", "sql", "0 added", "first", "first"), run(service, transport, warm,
                        "write{ sqlUpdate sessionLoad statelessLoad }", false));
                assertEquals(List.of("first", "own 2", "own 2"), run(service, transport, warm, "sessionCommit", true));
                assertEquals(List.of("sql", "first", "first"),
                        run(service, transport, "read{ }", "write{ sqlUpdate queryAndStore }", false));
                assertEquals(List.of("sql", "sql"),
                        run(service, transport, warm, "write{ sqlUpdate } evictAll", warm, true));
                assertEquals("sql", run(service, transport, warm, "write{ sqlUpdate } evict", warm, true).get(0));
                assertEquals("updated", run(service, transport, warm, "statelessUpdate", warm, true).get(0));
                assertTrue(context.getBean(EntityManagerFactory.class).getCache().contains(Basket.class, 1));
            }
        }
    }

    @ParameterizedTest
    @ValueSource(booleans = {false, true})
    void aRegionOfAnUnknownKindMustExpire(boolean isNamed) {
        FactoriesTest.application(bank.context.getBean(DataSource.class), Map.of(
                "hibernate.cache.region.factory_class", Regions.class.getName(),
                "hibernate.classcache." + Basket.class.getName(), "read-write"))
                .withPropertyValues("verdict.defer-caches=true",
                        "verdict.expiring-caches=" + (isNamed ? "*.Basket" : "other")).run(context -> {
                    assertTrue(observe(program(context), "write{ load }", WrappersTest::callBank).hasSucceeded());
                    for (String text : List.of("write{ load change }", "write{ update }", "evictAll")) {
                        assertEquals(isNamed,
                                observe(program(context), text, WrappersTest::callBank).hasSucceeded(), text);
                    }
                });
    }

    @Test
    void aServiceForGrpcAloneMustChoose() {
        var factory = FactoriesTest.declare(bank.context.getBean(DataSource.class),
                Map.of("hibernate.cache.region.factory_class", Regions.class.getName()));
        FactoriesTest.application(bank)
                .withBean(LocalContainerEntityManagerFactoryBean.class, () -> factory)
                .run(context -> {
                    List<String> errors = new CopyOnWriteArrayList<>();
                    Runnable load = () -> errors.add(
                            assertThrows(RuntimeException.class, () -> program(context).run("load")).getMessage());
                    assertThrows(RuntimeException.class, () -> shop.methods.run(() -> shop.call("grpc", bank, load)));
                    assertTrue(errors.get(0).contains("verdict.defer-caches"));
                });
    }
}
