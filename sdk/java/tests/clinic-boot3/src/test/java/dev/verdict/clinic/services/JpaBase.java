package dev.verdict.clinic.services;

import static org.junit.jupiter.api.Assertions.assertDoesNotThrow;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.zaxxer.hikari.HikariDataSource;
import dev.verdict.servers.Await;
import io.grpc.StatusRuntimeException;
import jakarta.persistence.EntityManagerFactory;
import java.util.List;
import java.util.Map;
import java.util.Random;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Consumer;
import java.util.stream.Stream;
import org.hibernate.LazyInitializationException;
import org.junit.jupiter.api.BeforeAll;
import org.springframework.beans.factory.BeanFactory;
import org.springframework.dao.OptimisticLockingFailureException;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.orm.jpa.EntityManagerHolder;
import org.springframework.orm.jpa.LocalContainerEntityManagerFactoryBean;
import org.springframework.orm.jpa.vendor.HibernateJpaVendorAdapter;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.UnexpectedRollbackException;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.web.client.RestClientException;

/** Runs a {@link JpaProgram} on the bank's database, and reads what it has left. */
abstract class JpaBase extends ServicesBase {
    protected static EntityManagerFactory plain;
    protected static HikariDataSource pool;
    private static final List<String> TENANTS = List.of("red", "blue");
    private static JdbcTemplate jdbc;

    record Result(boolean hasSucceeded, List<String> seen, List<String> rows, List<String> revisions) {
    }

    @BeforeAll
    static void connect() {
        if (pool != null) {
            return;
        }
        pool = new HikariDataSource();
        pool.setJdbcUrl(bankData.jdbcUrl());
        pool.setMinimumIdle(1);
        jdbc = new JdbcTemplate(pool);
        jdbc.execute("""
                CREATE TABLE basket (id int PRIMARY KEY, version int, label varchar(20));
                CREATE TABLE basket_items (basket_id int, items text);
                CREATE TABLE basket_tag (id int UNIQUE DEFERRABLE INITIALLY DEFERRED);
                CREATE TABLE basket_aud (rev int, id int, revtype smallint, label text, PRIMARY KEY (rev, id));
                CREATE TABLE revinfo (rev int PRIMARY KEY, revtstmp bigint);
                CREATE FUNCTION enter(t text) RETURNS text LANGUAGE sql AS
                    $$ SELECT set_config('search_path', t, false) $$;
                CREATE PROCEDURE visit(t text) LANGUAGE sql AS $$ SELECT set_config('search_path', t, true) $$;
                CREATE SEQUENCE revinfo_seq INCREMENT 50""");
        TENANTS.forEach(each -> jdbc.execute(("CREATE SCHEMA %1$s; CREATE TABLE %1$s.basket (LIKE basket); CREATE "
                + "TABLE %1$s.basket_items AS SELECT 1 AS basket_id, '%1$s tea' AS items").formatted(each)));
        plain = newFactory(factory -> factory.setDataSource(pool));
    }

    static EntityManagerFactory newFactory(Consumer<LocalContainerEntityManagerFactoryBean> settings) {
        var factory = new LocalContainerEntityManagerFactoryBean();
        factory.setJpaVendorAdapter(new HibernateJpaVendorAdapter());
        factory.setPackagesToScan(Basket.class.getPackageName());
        settings.accept(factory);
        factory.afterPropertiesSet();
        return factory.getObject();
    }

    static Result observe(JpaProgram program, String text, Consumer<Runnable> request) throws Exception {
        jdbc.execute("DELETE FROM basket; DELETE FROM basket_items; DELETE FROM basket_aud; "
                + "INSERT INTO basket VALUES (1, 0, 'first'); INSERT INTO basket_items VALUES (1, 'tea')");
        TENANTS.forEach(each -> jdbc.execute(
                "DELETE FROM %1$s.basket; INSERT INTO %1$s.basket VALUES (1, 0, '%1$s')".formatted(each)));
        boolean hasSucceeded = true;
        AtomicBoolean isThreadClean = new AtomicBoolean();
        try {
            request.accept(() -> {
                Map<Object, Object> bound = Map.copyOf(TransactionSynchronizationManager.getResourceMap());
                Object transaction = bank.manager.getTransaction();
                try {
                    program.run(text);
                } finally {
                    TenantsTest.TENANT.remove();
                    isThreadClean.set(bank.manager.getTransaction() == transaction
                            && bound.equals(TransactionSynchronizationManager.getResourceMap()));
                }
            });
        } catch (OptimisticLockingFailureException | UnexpectedRollbackException | RestClientException
                | StatusRuntimeException | LazyInitializationException error) {
            hasSucceeded = false;
        }
        assertTrue(isThreadClean.get(), text);
        Await.until("all has ended", () -> program.waitingListeners.get() + bank.manager.activeTransactions() == 0);
        return new Result(hasSucceeded, program.seen,
                jdbc.queryForList("""
                        SELECT b::text FROM basket b
                        UNION ALL SELECT 'red' || b FROM red.basket b WHERE b::text <> '(1,0,red)'
                        UNION ALL SELECT 'blue' || b FROM blue.basket b WHERE b::text <> '(1,0,blue)'
                        ORDER BY 1""", String.class),
                jdbc.queryForList("SELECT (dense_rank() OVER (ORDER BY rev), id, revtype, label)::text "
                        + "FROM basket_aud ORDER BY rev, id", String.class));
    }

    static Result runHere(PlatformTransactionManager manager, EntityManagerFactory factory, String text,
            boolean isOpenInView) throws Exception {
        return observe(new JpaProgram(manager, factory, JpaBase::commit), text, work -> {
            try (var entities = factory.createEntityManager()) {
                if (isOpenInView) {
                    TransactionSynchronizationManager.bindResource(factory, new EntityManagerHolder(entities));
                }
                work.run();
            } finally {
                TransactionSynchronizationManager.unbindResourceIfPossible(factory);
            }
        });
    }

    private static void commit(String sql) {
        assertDoesNotThrow(() -> bankData.sql(sql));
    }

    static JpaProgram program(BeanFactory beans) {
        return new JpaProgram(beans.getBean(PlatformTransactionManager.class),
                beans.getBean(EntityManagerFactory.class), JpaBase::commit);
    }

    static Result call(Service service, String text, String transport, Consumer<Runnable> caller) throws Exception {
        return observe(program(service.context), text,
                work -> caller.accept(() -> shop.call(transport, service, work)));
    }

    static Stream<String> generate(String steps, String blocks) {
        Random random = new Random(1);
        int count = System.getenv("VERDICT_TEST_FULL") == null ? 10 : 200;
        return Stream.generate(() -> "read{ load } " + generate(random, steps, blocks, 3)).limit(count);
    }

    private static String generate(Random random, String steps, String blocks, int depth) {
        StringBuilder text = new StringBuilder();
        for (int step = 0; step < 3; step++) {
            boolean isBlock = random.nextInt(4) < depth;
            String[] words = (isBlock ? blocks : steps).split(" ");
            text.append(words[random.nextInt(words.length)])
                    .append(isBlock ? " " + generate(random, steps, blocks, depth - 1) + "} " : " ");
        }
        return text.toString();
    }
}
