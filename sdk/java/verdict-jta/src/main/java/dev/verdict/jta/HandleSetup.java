package dev.verdict.jta;

import java.util.regex.Pattern;

/**
 * The settings that have been made on a connection since the pool handed it out. A wrapper around the pool chooses a
 * tenant that way. The starter reads them as a client info, because that call passes through all wrappers.
 */
final class HandleSetup {
    static final String CLIENT_INFO = "dev.verdict.setup";

    private static final int MAX_LENGTH = 1000;
    private static final Pattern SETTING =
            Pattern.compile("(?i)\\s*+(?:USE|SET|ALTER\\s++SESSION|SELECT\\s++(?:pg_catalog\\.)?set_config)\\b");

    private final StringBuffer settings = new StringBuffer();

    static boolean isSetting(String sql) {
        return SETTING.matcher(sql).lookingAt();
    }

    void add(Object setting) {
        if (settings.length() < MAX_LENGTH) {
            settings.append(' ').append(setting);
        }
    }

    /** The resource and a colon, then the settings. It forgets them. */
    String take(String resource) {
        String all = resource + ":" + settings;
        settings.setLength(0);
        return all;
    }
}
