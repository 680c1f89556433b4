package dev.verdict.peers;

import com.sun.net.httpserver.Headers;
import com.sun.net.httpserver.HttpExchange;
import com.sun.net.httpserver.HttpServer;
import java.io.IOException;
import java.net.HttpURLConnection;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.URI;
import java.util.Map;
import java.util.concurrent.Executors;

/** Both ends of the call to the second service. They use only the JDK, so that all managers pay the same for HTTP. */
final class Shop {
    record Request(int account, Headers headers, Headers replyHeaders) {
    }

    static {
        System.setProperty("http.maxConnections", "100");
        System.setProperty("sun.net.httpserver.nodelay", "true");
    }

    private Shop() {
    }

    /** Returns the successful reply. */
    static HttpURLConnection credit(Options options, int account, Map<String, String> headers) throws IOException {
        URI uri = URI.create(options.get("--service") + "/credit?" + account);
        HttpURLConnection call = (HttpURLConnection) uri.toURL().openConnection();
        call.setRequestMethod("POST");
        headers.forEach(call::setRequestProperty);
        call.getInputStream().close();
        return call;
    }

    static void serve(Options options, ClosedLoad.Bank bank) throws IOException {
        int port = Integer.parseInt(options.get("--serve"));
        HttpServer server = HttpServer.create(new InetSocketAddress(InetAddress.getLoopbackAddress(), port), 100);
        server.setExecutor(Executors.newFixedThreadPool(options.threads()));
        server.createContext("/ready", Shop::reply);
        server.createContext("/credit", exchange -> {
            int account = Integer.parseInt(exchange.getRequestURI().getQuery());
            try {
                bank.credit(new Request(account, exchange.getRequestHeaders(), exchange.getResponseHeaders()));
            } catch (Exception error) {
                error.printStackTrace();
                Runtime.getRuntime().halt(1);
            }
            reply(exchange);
        });
        server.start();
    }

    private static void reply(HttpExchange exchange) throws IOException {
        exchange.getRequestBody().close();
        exchange.sendResponseHeaders(HttpURLConnection.HTTP_NO_CONTENT, -1);
        exchange.close();
    }
}
