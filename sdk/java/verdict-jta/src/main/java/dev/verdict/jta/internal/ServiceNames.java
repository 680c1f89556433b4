package dev.verdict.jta.internal;

import java.util.List;

/** How {@code verdict.services} names the services of HTTP requests. */
public final class ServiceNames {
    private ServiceNames() {
    }

    /** The host and port. The cluster records them with an abort, and the other parts may have secrets. */
    public static String authority(String url) {
        // Feign accepts paths and queries that a URI does not.
        return url.replaceFirst("(?s)^[^/?#]*//(?:[^/?#]*@)?([^/?#]*).*", "$1");
    }

    /** {@code service} is a name, or the result of {@link #authority}. */
    public static boolean isListed(List<String> listed, String service) {
        String host = service.replaceFirst(":\\d+$", "");
        // A URL may leave its port out.
        List<String> forms = host.equals(service) ? List.of(host, host + ":80", host + ":443") : List.of(host, service);
        return listed.stream().anyMatch(each -> forms.stream().anyMatch(each::equalsIgnoreCase));
    }
}
