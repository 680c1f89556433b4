package dev.verdict.differential;

import com.arjuna.ats.arjuna.common.arjPropertyManager;
import com.google.gson.Gson;
import com.google.gson.JsonObject;
import dev.verdict.Verdict;
import dev.verdict.jta.VerdictTransactionManager;
import dev.verdict.quarkus.internal.NarayanaHost;
import dev.verdict.quarkus.internal.NoLog;
import dev.verdict.spring.VerdictAutoConfiguration;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.nio.charset.StandardCharsets;
import java.util.List;
import java.util.Map;
import org.springframework.context.annotation.AnnotationConfigApplicationContext;
import org.springframework.core.env.MapPropertySource;
import org.springframework.transaction.jta.JtaTransactionManager;

/** The driver for the Java SDK. tests/scenarios/differential/README.md describes the protocol. */
public final class Driver {
    private static final Gson JSON = new Gson();

    private record Arguments(List<String> nodes) {
    }

    private final Pools pools;
    private final Pools underNarayana;
    private final JtaTransactionManager spring;
    private final HibernateRun.Factories factories;
    private final Broker broker;
    private final Service service;

    private Driver(List<String> nodes) {
        AnnotationConfigApplicationContext starter = new AnnotationConfigApplicationContext();
        starter.getEnvironment().getPropertySources()
                .addFirst(new MapPropertySource("driver", Map.of("verdict.nodes", String.join(",", nodes))));
        starter.register(VerdictAutoConfiguration.class);
        starter.refresh();
        VerdictTransactionManager manager = starter.getBean(VerdictTransactionManager.class);
        spring = starter.getBean(JtaTransactionManager.class);
        pools = new Pools(manager, manager);
        // Narayana would open a port, and write its log into the working folder.
        arjPropertyManager.getCoordinatorEnvironmentBean().setTransactionStatusManagerEnable(false);
        NoLog.install();
        underNarayana = new Pools(
                new NarayanaHost(VerdictTransactionManager.builder(starter.getBean(Verdict.class))).manager(),
                com.arjuna.ats.jta.TransactionManager.transactionManager());
        factories = new HibernateRun.Factories(manager);
        broker = new Broker(manager);
        service = new Service(starter.getBean(Verdict.class), manager);
    }

    public static void main(String[] arguments) throws Exception {
        PrintStream replies = System.out;
        System.setOut(System.err);
        int status = 1;
        try (BufferedReader input = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8))) {
            Driver driver = new Driver(JSON.fromJson(arguments[0], Arguments.class).nodes());
            for (String line = input.readLine(); line != null; line = input.readLine()) {
                replies.println(JSON.toJson(driver.answer(JSON.fromJson(line, JsonObject.class))));
            }
            status = 0;
        } catch (Exception | Error error) {
            error.printStackTrace();
        }
        // The broker's threads would keep the process alive.
        System.exit(status);
    }

    private Map<String, ?> answer(JsonObject line) throws Exception {
        if (line.get("do").getAsString().equals("stacks")) {
            return Map.of("jdbc", JdbcRun.ABILITIES, "hibernate", HibernateRun.ABILITIES,
                    "spring", SpringRun.ABILITIES, "spring-service", SpringRun.ABILITIES, "jms", JmsRun.ABILITIES,
                    "spring-jms", SpringJmsRun.ABILITIES, "quarkus", JdbcRun.ABILITIES);
        }
        Request request = JSON.fromJson(line, Request.class);
        Run run = switch (request.stack()) {
            case "jdbc" -> new JdbcRun(request, pools);
            case "quarkus" -> new JdbcRun(request, underNarayana);
            case "hibernate" -> new HibernateRun(request, pools, factories);
            case "spring" -> new SpringRun(request, pools, spring);
            case "spring-service" -> new ServiceRun(request, pools, spring, service.start());
            case "jms" -> new JmsRun(request, pools, broker);
            case "spring-jms" -> new SpringJmsRun(request, pools, spring, broker);
            default -> throw new IllegalArgumentException("the Java driver has no stack " + request.stack());
        };
        return run.execute();
    }
}
