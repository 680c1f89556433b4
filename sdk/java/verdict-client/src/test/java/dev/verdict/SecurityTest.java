package dev.verdict;

import static dev.verdict.Support.LIMIT;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import dev.verdict.testing.TestCluster;
import dev.verdict.v1.ErrorDetail;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.function.Executable;

class SecurityTest {
    private static TestCluster cluster;
    private static Verdict seats;

    @BeforeAll
    static void start() {
        cluster = TestCluster.startWithTls(1, "resources = { seats = 'stream', wallet = 'stream' }");
        seats = withCertificate("participant", "seats");
        seats.attach(List.of("seats"), new Recorder()).awaitAttached(LIMIT);
    }

    @AfterAll
    static void stop() {
        seats.close();
        cluster.close();
    }

    private static Path file(String name) {
        return cluster.folder().resolve(name);
    }

    private static Verdict withCertificate(String role, String name) {
        cluster.run("certs", "create", role, name, "--folder", cluster.folder().toString());
        Tls tls = new Tls(file("ca.pem"), file(name + ".pem"), file(name + ".key"), TestCluster.SERVER_NAME);
        return Support.client(cluster).tls(tls).build();
    }

    private static Verdict.Builder withoutCertificate() {
        return Support.client(cluster).tls(new Tls(file("ca.pem"), TestCluster.SERVER_NAME));
    }

    private static Result book(Verdict verdict) {
        Transaction transaction = verdict.transaction();
        transaction.add("seats", "A3");
        return transaction.commit();
    }

    private static void assertForbidden(String word, Executable call) {
        RefusedException refused = assertThrows(RefusedException.class, call);
        assertEquals(ErrorDetail.Code.FORBIDDEN, refused.code());
        assertTrue(refused.getMessage().contains(word), refused::toString);
    }

    @Test
    void aCertificateHasTheRightsOfItsRole() {
        try (Verdict verdict = withCertificate("client", "checkout")) {
            assertTrue(book(verdict).isCommitted());
            assertEquals(16, verdict.clusterId().length);
        }
        assertForbidden("wallet", () -> seats.attach(List.of("wallet"), new Recorder()).awaitAttached(LIMIT));
    }

    @Test
    void aTokenWorksAndAWrongOneIsRefusedUntilItsFileChanges() throws Exception {
        String token = cluster.run("token", "create", "anna", "--role", "client");
        try (Verdict verdict = withoutCertificate().token(token).build()) {
            assertTrue(book(verdict).isCommitted());
        }
        Files.writeString(file("token"), "vdt_anna_wrong\n");
        try (Verdict verdict = withoutCertificate().tokenFile(file("token")).build()) {
            assertForbidden("token", () -> book(verdict));
            Files.writeString(file("token"), token);
            Support.awaitEquals("committed", () -> {
                try {
                    return book(verdict).isCommitted() ? "committed" : "not committed";
                } catch (RefusedException e) {
                    return e.toString();
                }
            });
        }
    }

    @Test
    void aJoinedFileMayHaveByteOrderMarksButNoInvalidBytes() throws IOException {
        String joined = "\uFEFF" + Files.readString(file("admin.pem")) + "\uFEFF" + Files.readString(file("ca.pem"));
        Path ca = Files.writeString(file("joined.pem"), joined);
        Tls tls = new Tls(ca, file("admin.pem"), file("admin.key"), TestCluster.SERVER_NAME);
        try (Verdict verdict = Support.client(cluster).tls(tls).build()) {
            assertEquals(16, verdict.clusterId().length);
        }
        Files.writeString(ca, joined, StandardCharsets.UTF_16);
        assertEquals(ca + " is not UTF-8", assertThrows(IOException.class, tls::readCredentials).getMessage());
    }

    @Test
    void aNodeWithAnotherNameIsNotTrusted() {
        Tls tls = new Tls(file("ca.pem"), file("admin.pem"), file("admin.key"), "nodes.other");
        try (Verdict verdict = Support.client(cluster).tls(tls).deadline(Duration.ofSeconds(2)).build()) {
            long by = System.nanoTime() + LIMIT.toNanos();
            String error;
            // On a busy machine, a call may give up before its handshake has ended.
            do {
                error = assertThrows(UnknownOutcomeException.class, verdict::clusterId).getMessage();
            } while (!error.contains("nodes.other") && System.nanoTime() - by < 0);
            assertTrue(error.contains("nodes.other"), error);
        }
    }

    /** A client connects with its first call, and these make none. */
    @Test
    void aTokenWithoutTlsStaysOnThisMachine() throws Exception {
        Path tokenFile = Files.writeString(file("plain-token"), "vdt_anna_secret");
        for (String remote : List.of("192.0.2.1:7401", "127.0.0.1.invalid:7401")) {
            Verdict.Builder plain = Verdict.builder().ignoreEnvironment().nodes("localhost:7401", remote);
            plain.build().close();
            assertThrows(IllegalArgumentException.class, plain.tokenFile(tokenFile)::build);
            String text = assertThrows(IllegalArgumentException.class, plain.token("secret")::build).getMessage();
            assertTrue(text.contains(remote) && text.contains("insecure"), text);
            plain.insecure(true).build().close();
            withoutCertificate().nodes(remote).token("secret").build().close();
        }
    }

    @Test
    void aTokenWithoutTlsDoesNotFollowAReplyToAnotherMachine() {
        String local = "127.0.0.1:7401";
        String remote = "192.0.2.1:7401";
        try (Verdict verdict = Verdict.builder().ignoreEnvironment().nodes(local).token("secret").build()) {
            Router router = verdict.calls.router;
            router.recordSuccess(local, Router.headers(remote, remote + ",[::1]:7402"));
            assertEquals(local, router.preferred());
            assertEquals(List.of(local, "[::1]:7402"), List.copyOf(router.known()));
            assertThrows(IOException.class, () -> new Channels(verdict.calls.channels).connect(remote));
        }
    }

    @Test
    void wrongOptionsFailAtOnce() {
        assertThrows(UncheckedIOException.class, withoutCertificate().tokenFile(file("missing"))::build);
        assertThrows(UncheckedIOException.class, Support.client(cluster).tls(new Tls(file("missing"), "n"))::build);
        assertThrows(UncheckedIOException.class, Support.client(cluster).tls(new Tls(file("admin.env"), "n"))::build);
        assertThrows(IllegalArgumentException.class, withoutCertificate().token("two words")::build);
        assertThrows(IllegalArgumentException.class, withoutCertificate().nodes("http://127.0.0.1:1")::build);
        assertThrows(IllegalArgumentException.class, withoutCertificate().expectedCluster(new byte[3])::build);
        assertThrows(IllegalArgumentException.class, () -> Tls.fromEnvironment(Map.of("VERDICT_CA", "ca.pem")));
    }
}
