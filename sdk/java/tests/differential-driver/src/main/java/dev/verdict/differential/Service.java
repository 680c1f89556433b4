package dev.verdict.differential;

import dev.verdict.Verdict;
import dev.verdict.jta.VerdictTransactionManager;
import dev.verdict.spring.VerdictAutoConfiguration;
import dev.verdict.spring.VerdictHttp;
import jakarta.servlet.ServletException;
import jakarta.servlet.http.HttpServlet;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletResponse;
import java.net.InetAddress;
import java.util.Map;
import org.springframework.boot.web.embedded.tomcat.TomcatServletWebServerFactory;
import org.springframework.boot.web.servlet.context.AnnotationConfigServletWebServerApplicationContext;
import org.springframework.core.env.MapPropertySource;
import org.springframework.web.client.RestClient;

/** Tomcat with the starter's filter, and a RestClient that calls it. It shares the driver's process and manager. */
final class Service {
    private final VerdictTransactionManager manager;
    private final Verdict verdict;
    private RestClient client;
    private volatile Run.Body work;

    Service(Verdict verdict, VerdictTransactionManager manager) {
        this.verdict = verdict;
        this.manager = manager;
    }

    /** Does nothing if it runs. */
    Service start() {
        if (client != null) {
            return this;
        }
        TomcatServletWebServerFactory tomcat = new TomcatServletWebServerFactory(0);
        tomcat.setAddress(InetAddress.getLoopbackAddress());
        var context = new AnnotationConfigServletWebServerApplicationContext();
        context.getEnvironment().getPropertySources().addFirst(new MapPropertySource(
                "service", Map.of("verdict.join-http-calls", "true", "verdict.compatibility", "plain")));
        Map.of("tomcat", tomcat, "verdict", verdict, "manager", manager, "servlet", new Endpoint())
                .forEach(context.getBeanFactory()::registerSingleton);
        context.register(VerdictAutoConfiguration.class);
        context.refresh();
        client = RestClient.builder().baseUrl("http://127.0.0.1:" + context.getWebServer().getPort())
                .requestInterceptor(context.getBean(VerdictHttp.class).optionalInterceptor()).build();
        return this;
    }

    void call(int run, Run.Body body) {
        work = body;
        client.post().uri("/{run}", run).retrieve().toBodilessEntity();
    }

    private final class Endpoint extends HttpServlet {
        private static final long serialVersionUID = 1L;

        @Override
        protected void doPost(HttpServletRequest request, HttpServletResponse response) throws ServletException {
            try {
                work.run();
            } catch (Exception error) {
                throw new ServletException(error);
            }
        }
    }
}
