package dev.verdict;

import dev.verdict.internal.Texts;
import io.grpc.ChannelCredentials;
import io.grpc.TlsChannelCredentials;
import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.nio.charset.CharacterCodingException;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import java.util.Map;
import java.util.Objects;

/**
 * The PEM files for a cluster with TLS. {@code verdict init} and {@code verdict certs create} make them. They are read
 * again after a connection has failed, so a renewed certificate needs no restart.
 *
 * @param ca the certificate of the authority
 * @param cert this program's certificate, or null for a client that has a token
 * @param key its private key in PKCS #8, or null
 * @param serverName the name in the certificates of all nodes: nodes.shop for the cluster shop
 */
public record Tls(Path ca, Path cert, Path key, String serverName) {
    public Tls {
        Objects.requireNonNull(ca, "TLS needs the certificate of the authority");
        Objects.requireNonNull(serverName, "TLS needs the server name, such as nodes.shop for the cluster shop");
        if ((cert == null) != (key == null)) {
            throw new IllegalArgumentException("TLS needs both a certificate and its key, or neither");
        }
    }

    /** For a client that has a token instead of a certificate. */
    public Tls(Path ca, String serverName) {
        this(ca, null, null, serverName);
    }

    /** Returns null if none of the variables is set. */
    static Tls fromEnvironment(Map<String, String> variables) {
        List<String> names = List.of("VERDICT_CA", "VERDICT_CERT", "VERDICT_KEY", "VERDICT_SERVER_NAME");
        List<String> missing = names.stream().filter(name -> variables.getOrDefault(name, "").isEmpty()).toList();
        if (missing.equals(names)) {
            return null;
        }
        if (!missing.isEmpty() && !missing.equals(List.of("VERDICT_CERT", "VERDICT_KEY"))) {
            throw new IllegalArgumentException("TLS needs " + String.join(", ", missing) + " too");
        }
        Path cert = missing.isEmpty() ? Path.of(variables.get("VERDICT_CERT")) : null;
        Path key = missing.isEmpty() ? Path.of(variables.get("VERDICT_KEY")) : null;
        return new Tls(Path.of(variables.get("VERDICT_CA")), cert, key, variables.get("VERDICT_SERVER_NAME"));
    }

    ChannelCredentials readCredentials() throws IOException {
        TlsChannelCredentials.Builder credentials = TlsChannelCredentials.newBuilder().trustManager(readPem(ca));
        return (cert == null ? credentials : credentials.keyManager(readPem(cert), readPem(key))).build();
    }

    private static InputStream readPem(Path file) throws IOException {
        try {
            String text = Texts.withoutMarks(Files.readString(file));
            return new ByteArrayInputStream(text.getBytes(StandardCharsets.UTF_8));
        } catch (CharacterCodingException e) {
            throw new IOException(file + " is not UTF-8", e);
        }
    }
}
