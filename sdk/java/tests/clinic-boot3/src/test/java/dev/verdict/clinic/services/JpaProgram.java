package dev.verdict.clinic.services;

import static org.springframework.transaction.TransactionDefinition.PROPAGATION_NOT_SUPPORTED;
import static org.springframework.transaction.TransactionDefinition.PROPAGATION_REQUIRED;
import static org.springframework.transaction.TransactionDefinition.PROPAGATION_REQUIRES_NEW;
import static org.springframework.transaction.TransactionDefinition.PROPAGATION_SUPPORTS;

import jakarta.persistence.EntityManager;
import jakarta.persistence.EntityManagerFactory;
import jakarta.persistence.EntityTransaction;
import jakarta.persistence.LockModeType;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Savepoint;
import java.util.ArrayList;
import java.util.Iterator;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Consumer;
import javax.sql.DataSource;
import org.hibernate.Session;
import org.hibernate.SessionFactory;
import org.hibernate.StatelessSession;
import org.springframework.dao.DataAccessException;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.orm.jpa.EntityManagerFactoryInfo;
import org.springframework.orm.jpa.SharedEntityManagerCreator;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.UnexpectedRollbackException;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.transaction.support.TransactionTemplate;

/** Runs a text such as {@code write{ load change }} on basket 1. */
final class JpaProgram {
    final List<String> seen = new CopyOnWriteArrayList<>();
    final AtomicInteger waitingListeners = new AtomicInteger();
    final List<EntityTransaction> abandoned = new CopyOnWriteArrayList<>();
    private final PlatformTransactionManager manager;
    private final EntityManagerFactory factory;
    private final JdbcTemplate jdbc;
    private final EntityManager entities;
    private final Consumer<String> otherSession;
    private Basket basket;
    private int count = 1;

    JpaProgram(PlatformTransactionManager manager, EntityManagerFactory factory, Consumer<String> otherSession) {
        this.manager = manager;
        this.otherSession = otherSession;
        this.factory = factory;
        jdbc = new JdbcTemplate(((EntityManagerFactoryInfo) factory).getDataSource());
        entities = SharedEntityManagerCreator.createSharedEntityManager(factory);
    }

    /** Only for the steps that use JDBC. */
    JpaProgram(PlatformTransactionManager manager, DataSource source) {
        this.manager = manager;
        jdbc = new JdbcTemplate(source);
        otherSession = null;
        factory = null;
        entities = null;
    }

    void run(String text) {
        parse(List.of((text + " }").split(" +")).iterator()).run();
    }

    private Runnable parse(Iterator<String> words) {
        List<Runnable> steps = new ArrayList<>();
        while (true) {
            String word = words.next();
            if (word.equals("}")) {
                return () -> steps.forEach(Runnable::run);
            }
            Runnable body = word.endsWith("{") ? parse(words) : null;
            steps.add(() -> step(word, body));
        }
    }

    private void step(String word, Runnable body) {
        switch (word) {
            case "write{", "read{" -> method(PROPAGATION_REQUIRED, word.equals("read{"), body);
            case "supports{", "supportsRead{" -> method(PROPAGATION_SUPPORTS, word.equals("supportsRead{"), body);
            case "new{" -> method(PROPAGATION_REQUIRES_NEW, false, body);
            case "without{" -> method(PROPAGATION_NOT_SUPPORTED, false, body);
            case "newRed{", "newBlue{" -> runFor(word, () -> method(PROPAGATION_REQUIRES_NEW, false, body));
            case "withoutRed{", "withoutBlue{" -> method(PROPAGATION_NOT_SUPPORTED, false, () -> runFor(word, body));
            case "beforeCommit{", "afterCommit{", "after{", "afterFirst{" -> listen(word, body);
            case "try{" -> attempt(body);
            case "fail" -> throw new ArithmeticException();
            case "refuse" -> throw new UnexpectedRollbackException("as from a failed REQUIRES_NEW");
            case "load" -> basket = entities.find(Basket.class, 1);
            case "change" -> basket.label = "change " + ++count;
            case "see" -> seen.add(basket.label);
            case "version" -> seen.add("version " + basket.version);
            case "use" -> entities.getFlushMode();
            case "remove" -> entities.remove(basket);
            case "save" -> entities.merge(basket);
            case "tooLong" -> basket.label = "x".repeat(30);
            case "badAtCommit" -> entities.createNativeQuery("INSERT INTO basket_tag VALUES (1), (1)").executeUpdate();
            case "lockAndRaise" -> entities.lock(basket, LockModeType.PESSIMISTIC_FORCE_INCREMENT);
            case "red", "blue" -> TenantsTest.TENANT.set(word);
            case "flag" -> seen.add("" + TransactionSynchronizationManager.isCurrentTransactionReadOnly());
            case "cursor" -> readInChunks();
            case "tenant" -> seen.add("" + entities.unwrap(Session.class).getTenantIdentifier());
            case "schema" -> seen.add(jdbc.queryForObject("SELECT current_schema", String.class));
            case "sqlToBlue" -> jdbc.execute("SET LOCAL search_path TO blue");
            case "undone{" -> jdbc.execute((Connection connection) -> {
                Savepoint before = connection.setSavepoint();
                body.run();
                connection.rollback(before);
                return null;
            });
            case "setBlue" -> jdbc.execute("SET search_path TO blue");
            case "enterBlue" -> jdbc.queryForList("SELECT public.enter(?)", "blue");
            case "visitBlue" -> jdbc.update("CALL public.visit(?)", "blue");
            case "nativeBlue" -> entities.createNativeQuery("SELECT set_config('search_path', 'blue', false)")
                    .getSingleResult();
            case "own{", "ownToBlue{" -> useOwnConnection(word.equals("ownToBlue{"), body);
            case "sql" -> jdbc.update("INSERT INTO basket VALUES (?, 0, 'sql')", ++count);
            case "sqlShared" -> jdbc.update("DELETE FROM basket_tag");
            case "sqlQualified" -> jdbc.update("INSERT INTO public.basket VALUES (?, 0, 'from basket')", ++count);
            case "sqlUpdate" -> jdbc.update("UPDATE basket SET label = 'sql'");
            case "query" -> seen.addAll(entities.createQuery("select label from Basket", String.class)
                    .setHint("org.hibernate.cacheable", true).getResultList());
            case "queryAndStore" -> seen.addAll(entities.createQuery("select label from Basket", String.class)
                    .setHint("org.hibernate.cacheable", true).setHint("org.hibernate.cacheMode", "NORMAL")
                    .getResultList());
            case "evict" -> factory.getCache().evict(Basket.class, 1);
            case "evictAll" -> factory.unwrap(SessionFactory.class).getCache().evictAllRegions();
            case "statelessUpdate" -> updateStatelessly();
            case "abandon", "abandonAndClose" -> abandon(word.equals("abandonAndClose"));
            case "ownRollback{" -> rollBackAround(body);
            case "peek", "ownCommit" -> useSecondEntityManager(word.equals("ownCommit"));
            case "sessionLoad", "sessionCommit" -> useSession(word.equals("sessionCommit"));
            case "statelessLoad", "statelessCommit" -> useStatelessSession(word.equals("statelessCommit"));
            case "items" -> seen.add(String.join(",", basket.items.stream().sorted().toList()));
            case "sqlItem" -> jdbc.update("INSERT INTO basket_items VALUES (1, 'milk')");
            case "addItem" -> basket.items.add("sugar");
            case "storedItems" ->
                seen.addAll(jdbc.queryForList("SELECT items FROM basket_items ORDER BY items", String.class));
            case "thread{" -> CompletableFuture.runAsync(body, task -> new Thread(task).start()).join();
            case "check" -> entities.lock(basket, LockModeType.OPTIMISTIC);
            case "raise" -> entities.lock(basket, LockModeType.OPTIMISTIC_FORCE_INCREMENT);
            case "update" -> entities.createQuery("update Basket set label = 'updated'").executeUpdate();
            case "rival" -> otherSession.accept("UPDATE basket SET version = version + 1");
            case "insert", "create" -> {
                Basket added = new Basket();
                added.id = ++count;
                entities.persist(added);
                basket = word.equals("create") ? added : basket;
            }
            default -> throw new AssertionError(word);
        }
    }

    private void method(int propagation, boolean isReadOnly, Runnable body) {
        TransactionTemplate template = new TransactionTemplate(manager);
        template.setPropagationBehavior(propagation);
        template.setReadOnly(isReadOnly);
        template.executeWithoutResult(status -> body.run());
    }

    private void useSecondEntityManager(boolean commits) {
        try (EntityManager second = factory.createEntityManager()) {
            Basket found = second.find(Basket.class, 1);
            seen.add(found.label);
            if (commits) {
                second.getTransaction().begin();
                found.label = "own " + ++count;
                second.getTransaction().commit();
                found.label = "too late";
            }
        }
    }

    private void readInChunks() {
        try (EntityManager reader = factory.createEntityManager()) {
            var rows = reader.createQuery("from Basket order by id", Basket.class).getResultStream().iterator();
            while (rows.hasNext()) {
                method(PROPAGATION_REQUIRED, false, () -> {
                    seen.add("row " + rows.next().id);
                    reader.clear();
                });
            }
        }
    }

    private void useOwnConnection(boolean setsSchema, Runnable meanwhile) {
        try (Connection connection = jdbc.getDataSource().getConnection()) {
            seen.add(connection.getSchema());
            if (setsSchema) {
                connection.setSchema("blue");
            }
            meanwhile.run();
            seen.add(connection.getSchema());
            if (setsSchema) {
                connection.setSchema("public");
            }
        } catch (SQLException error) {
            throw new AssertionError(error);
        }
    }

    private void useSession(boolean commits) {
        try (Session session = factory.unwrap(SessionFactory.class).openSession()) {
            basket = session.find(Basket.class, 1);
            seen.add(basket.label);
            if (commits) {
                session.beginTransaction();
                basket.label = "own " + ++count;
                session.getTransaction().commit();
            }
        }
    }

    private void useStatelessSession(boolean commits) {
        try (StatelessSession session = factory.unwrap(SessionFactory.class).openStatelessSession()) {
            seen.add(session.get(Basket.class, 1).label);
            if (commits) {
                session.setJdbcBatchSize(10);
                session.beginTransaction();
                Account added = new Account();
                added.id = -1;
                session.insert(added);
                session.getTransaction().commit();
            }
        }
        seen.add(jdbc.update("DELETE FROM account WHERE id = -1") + " added");
    }

    private void updateStatelessly() {
        try (StatelessSession session = factory.unwrap(SessionFactory.class).openStatelessSession()) {
            session.beginTransaction();
            session.createMutationQuery("update Basket set label = 'updated'").executeUpdate();
            session.getTransaction().commit();
        }
    }

    private Session beginAndInsert() {
        Session session = factory.unwrap(SessionFactory.class).openSession();
        session.beginTransaction();
        Basket added = new Basket();
        added.id = ++count;
        session.persist(added);
        session.flush();
        return session;
    }

    private void abandon(boolean closes) {
        Session session = beginAndInsert();
        abandoned.add(session.getTransaction());
        if (closes) {
            session.close();
        }
    }

    private void rollBackAround(Runnable body) {
        try (Session session = beginAndInsert()) {
            body.run();
            session.getTransaction().rollback();
        }
    }

    private static void runFor(String word, Runnable body) {
        String outer = TenantsTest.TENANT.get();
        TenantsTest.TENANT.set(word.endsWith("Red{") ? "red" : "blue");
        try {
            body.run();
        } finally {
            TenantsTest.TENANT.set(outer);
        }
    }

    private void attempt(Runnable body) {
        try {
            body.run();
        } catch (ArithmeticException | UnexpectedRollbackException | DataAccessException error) {
            seen.add(error.getClass().getSimpleName());
        }
    }

    private void listen(String phase, Runnable body) {
        waitingListeners.incrementAndGet();
        TransactionSynchronizationManager.registerSynchronization(new TransactionSynchronization() {
            private void reach(String reached) {
                if (reached.equals(phase)) {
                    body.run();
                }
            }

            @Override
            public int getOrder() {
                return phase.equals("afterFirst{") ? 1 : LOWEST_PRECEDENCE;
            }

            @Override
            public void beforeCommit(boolean isReadOnly) {
                reach("beforeCommit{");
            }

            @Override
            public void afterCommit() {
                reach("afterCommit{");
            }

            @Override
            public void afterCompletion(int status) {
                try {
                    reach("afterFirst{");
                    reach("after{");
                } finally {
                    waitingListeners.decrementAndGet();
                }
            }
        });
    }
}
