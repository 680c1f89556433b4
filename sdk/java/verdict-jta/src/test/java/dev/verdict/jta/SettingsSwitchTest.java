package dev.verdict.jta;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import dev.verdict.jta.internal.SettingNames;
import dev.verdict.servers.DatabaseServer;
import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.PreparedStatement;
import java.sql.SQLException;
import java.sql.Savepoint;
import java.util.ArrayList;
import java.util.List;
import java.util.Random;
import java.util.Set;
import java.util.function.Predicate;
import java.util.stream.Collectors;
import javax.sql.DataSource;
import javax.sql.XADataSource;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.condition.EnabledIfEnvironmentVariable;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;

/** The users of a transaction's connection see the settings that they would with a driver's connection for each. */
@EnabledIfEnvironmentVariable(named = "VERDICT_TEST_FULL", matches = "1", disabledReason = "takes long")
class SettingsSwitchTest extends ServersBase {
    private static final List<String> POSTGRES = List.of("setSchema", "SET search_path TO %s", "SET SCHEMA '%s'",
            "/* tenant */ set local SEARCH_PATH = %s, public", "RESET search_path", "SET ROLE %s", "RESET ROLE",
            "SET app.tenant = '%s'", "SELECT set_config(?, '%s', true)", "SET app.tenant = ''; SET app.name = %s",
            "SELECT public.set_tenant('%s')", "select * from public.\"Enter\"('%s')", "CALL public.log_in('%s')",
            "SELECT public.set_any('name', '%s')", "DO $$ BEGIN PERFORM set_config('app.name', '%s', true); END $$",
            "SELECT 1, public.set_any('unread', '%s')", "WITH x AS (SELECT public.set_tenant('%s')) SELECT * FROM x",
            "SELECT 1, set_config('app.name', '%s', true)", "SELECT t, public.set_tenant(t) FROM lower('%s') t",
            "INSERT INTO public.visit VALUES ('%s')", "INSERT INTO public.named VALUES (public.set_tenant('%s'))");
    private static final List<String> MYSQL = List.of("USE %s", "setCatalog", "SET @tenant = '%s'",
            "set @Tenant = NULL, @name := '%s'", "CALL red.set_tenant('%s')", "SELECT `red`.`log_in`('%s')",
            "SELECT @name := '%s'", "SELECT '%s' INTO @tenant", "SET @name = _latin1'%s' COLLATE latin1_bin",
            "INSERT INTO red.visit VALUES ('%s')");
    private static final List<String> POSTGRES_ROUTINES = List.of(
            "CREATE FUNCTION set_tenant(t text) RETURNS text RETURN set_config('app.tenant', t, false)", """
            CREATE FUNCTION "Enter"(t text) RETURNS void LANGUAGE plpgsql AS
                $$ BEGIN EXECUTE format('SET LOCAL search_path TO %I', t); END $$;
            CREATE PROCEDURE log_in(t text) LANGUAGE plpgsql AS
                $$ BEGIN PERFORM public.set_tenant(t); EXECUTE 'SET ROLE ' || t; END $$;
            CREATE FUNCTION set_any(text, text) RETURNS text LANGUAGE sql AS
                $$ SELECT set_config('app.' || $1, $2, true) $$;
            CREATE TABLE named (name text DEFAULT current_setting('app.name'));
            CREATE TABLE visit (t text);
            CREATE FUNCTION on_visit() RETURNS trigger LANGUAGE plpgsql AS
                $$ BEGIN PERFORM set_config('app.visitor', NEW.t, true); RETURN NEW; END $$;
            CREATE TRIGGER visits BEFORE INSERT ON visit FOR EACH ROW EXECUTE FUNCTION on_visit();
            GRANT INSERT ON visit, named TO public""");
    private static final List<String> MYSQL_ROUTINES = List.of(
            "CREATE PROCEDURE red.set_tenant(t text) SET @tenant = t",
            "CREATE FUNCTION red.log_in(t text) RETURNS int NO SQL BEGIN CALL set_tenant(t); RETURN 1; END",
            "CREATE TABLE red.visit (t text)",
            "CREATE TRIGGER red.visits BEFORE INSERT ON red.visit FOR EACH ROW SET @visitor = NEW.t");

    private boolean isOwn;

    private static String read(Connection connection, String sql) throws SQLException {
        try (PreparedStatement statement = connection.prepareStatement(sql)) {
            if (sql.contains("?")) {
                statement.setString(1, "app.tenant");
            }
            return statement.execute() && statement.getResultSet().next() ? statement.getResultSet().getString(1) : "";
        }
    }

    private static void change(Connection connection, String how, String tenant) throws SQLException {
        switch (how) {
            case "setSchema" -> connection.setSchema(tenant);
            case "setCatalog" -> connection.setCatalog(tenant);
            default -> read(connection, how.formatted(tenant));
        }
    }

    private Connection take(DataSource pool, boolean own) throws SQLException {
        isOwn = own;
        manager.synchronizationRegistry().putResource(DataSource.class, (Predicate<DataSource>) source -> isOwn);
        return pool.getConnection();
    }

    @ParameterizedTest
    @ValueSource(strings = {"bank", "maria", "mysql"})
    void generatedProgramsSeeTheSame(String database) throws Exception {
        boolean isPostgres = database.equals("bank");
        DatabaseServer server = SERVERS.get(database);
        for (String tenant : List.of("red", "blue")) {
            server.sql((isPostgres ? "CREATE ROLE " : "CREATE DATABASE ") + tenant);
        }
        for (String routine : isPostgres ? POSTGRES_ROUTINES : MYSQL_ROUTINES) {
            server.sql(routine);
        }
        List<String> changes = isPostgres ? POSTGRES : MYSQL;
        String query = isPostgres ? "SELECT concat(current_setting('search_path'), '|', current_user, '|', "
                + "current_setting('app.tenant', true), '|', current_setting('app.name', true), '|', "
                + "current_setting('app.unread', true), '|', current_setting('app.visitor', true))"
                : "SELECT concat_ws('|', database(), ifnull(@tenant, ''), ifnull(@name, ''), @name = 'RED', @visitor)";
        DataSource pool = VerdictDataSource.builder(manager, database, server.xaDataSource()).probe(false).build();
        for (int seed = 0; seed < 30; seed++) {
            Random random = new Random(seed);
            begin();
            List<Connection> shared = List.of(take(pool, false), take(pool, true), take(pool, true));
            List<Connection> apart = new ArrayList<>();
            while (apart.size() < shared.size()) {
                apart.add(DriverManager.getConnection(server.jdbcUrl()));
                apart.get(apart.size() - 1).setAutoCommit(false);
            }
            for (int step = 0; step < 30; step++) {
                int user = random.nextInt(shared.size());
                // As Hibernate does, the transaction's user takes further handles.
                Connection handle = user == 0 && random.nextBoolean() ? take(pool, false) : shared.get(user);
                if (random.nextBoolean()) {
                    String how = changes.get(random.nextInt(changes.size()));
                    String tenant = random.nextBoolean() ? "red" : "blue";
                    change(apart.get(user), how, tenant);
                    change(handle, how, tenant);
                } else {
                    assertEquals(read(apart.get(user), query), read(handle, query), "seed " + seed + ", step " + step);
                }
            }
            manager.rollback();
            for (Connection each : apart) {
                each.close();
            }
        }
    }

    @ParameterizedTest
    @ValueSource(strings = {"maria", "mysql"})
    void aRoutineMayHideItsText(String database) throws Exception {
        DatabaseServer server = SERVERS.get(database);
        server.sql("CREATE PROCEDURE hidden(t text) SET @hidden = t");
        server.sql("CREATE USER runner@'127.0.0.1'");
        server.sql("GRANT SELECT, INSERT, EXECUTE ON shop.* TO runner@'127.0.0.1'");
        XADataSource source = server.xaDataSource();
        source.getClass().getMethod("setUrl", String.class).invoke(source, server.jdbcUrl().replace("root", "runner"));
        source.getClass().getMethod("setUser", String.class).invoke(source, "runner");
        DataSource pool = VerdictDataSource.builder(manager, database, source).probe(false).build();
        begin();
        Connection first = take(pool, false);
        assertNull(read(first,
                "SELECT routine_definition FROM information_schema.routines WHERE routine_name = 'hidden'"));
        read(first, "CALL hidden('red')");
        if (database.equals("mysql")) {
            Connection own = take(pool, true);
            assertTrue(assertThrows(SQLException.class, () -> read(own, "SELECT 1")).getMessage().contains("grant"));
            server.sql("GRANT SHOW_ROUTINE ON *.* TO runner@'127.0.0.1'");
            manager.rollback();
            pool = VerdictDataSource.builder(manager, database, source).probe(false).build();
            begin();
            first = take(pool, false);
            read(first, "CALL hidden('red')");
        }
        Connection own = take(pool, true);
        assertNull(read(own, "SELECT @hidden"));
        read(own, "CALL hidden('blue')");
        assertEquals("red", read(first, "SELECT @hidden"));
        assertEquals("blue", read(own, "SELECT @hidden"));
        manager.rollback();
    }

    @ParameterizedTest
    @ValueSource(strings = {"maria", "mysql"})
    void aUserNeverReadsTheLastResultOfAnother(String database) throws Exception {
        SERVERS.get(database).sql("CREATE TABLE numbered (id serial)");
        begin();
        Connection first = take(POOLS.get(database), false);
        Connection own = take(POOLS.get(database), true);
        read(first, "INSERT INTO numbered VALUES ()");
        read(own, "INSERT INTO numbered VALUES ()");
        assertEquals("1", read(own, "SELECT ROW_COUNT()"));
        assertThrows(SQLException.class, () -> read(first, "SELECT ROW_COUNT()"));
        assertEquals("1", read(first, "SELECT LAST_INSERT_ID()"));
        assertEquals("2", read(own, "SELECT LAST_INSERT_ID()"));
        manager.rollback();
    }

    @ParameterizedTest
    @ValueSource(strings = {"maria", "mysql"})
    void lookingAFunctionUpTakesNoSnapshot(String database) throws Exception {
        begin();
        Connection connection = take(POOLS.get(database), false);
        read(connection, "SELECT IS_FREE_LOCK('account')");
        SERVERS.get(database).sql(addition(1));
        assertEquals("101", read(connection, "SELECT balance FROM account WHERE id = " + account));
        manager.rollback();
    }

    @Test
    void aStatementAndASavepointKeepTheirUsersSettings() throws Exception {
        begin();
        Connection first = take(POOLS.get("bank"), false);
        Connection own = take(POOLS.get("bank"), true);
        PreparedStatement addition = first.prepareStatement(addition(1));
        own.setSchema("pg_catalog");
        addition.execute();
        Savepoint savepoint = first.setSavepoint();
        assertThrows(SQLException.class, () -> read(own, addition(1)));
        first.rollback(savepoint);
        assertEquals("pg_catalog", own.getSchema());
        addition.execute();
        manager.commit();
        assertBalance(102, "bank");
    }

    @Test
    void aValueIsNotTakenForAName() throws Exception {
        SettingNames names = new SettingNames();
        begin();
        Connection connection = take(POOLS.get("bank"), false);
        names.notice(connection, Connection.class.getMethod("prepareStatement", String.class),
                new Object[] {"SELECT pg_catalog.set_config('a.b', 'it''s a.role', true), set_config('a.c', ?, true)"});
        assertEquals(Set.of("a.b", "a.c"), names.notice(connection,
                PreparedStatement.class.getMethod("setString", int.class, String.class), new Object[] {1, "ann.lee"}));
        manager.rollback();
    }

    @Test
    void anyTextGivesOnlyNamesThatAreSafeInSql() {
        List<String> parts = List.of("@", "a", ".", "b", "'", "`", ";", " ", "role", "USE", "--", "\n", "ä", "(", "1");
        Random random = new Random(1);
        List<String> names = new ArrayList<>();
        for (int run = 0; run < 2000; run++) {
            names.addAll(SettingNames.find(
                    random.ints(12, 0, parts.size()).mapToObj(parts::get).collect(Collectors.joining())));
        }
        assertTrue(names.containsAll(List.of("@a", "a.b", "role", "search_path")));
        assertEquals(List.of(), names.stream().filter(name -> !name.matches("@?[a-z0-9_.]+")).toList());
    }
}
