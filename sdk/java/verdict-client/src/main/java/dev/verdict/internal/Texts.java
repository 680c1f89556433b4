package dev.verdict.internal;

/** Diagnostics, as they are sent and stored. */
public final class Texts {
    private static final int MAX_CHARACTERS = 500;

    private Texts() {
    }

    /** A short text that protobuf and every database accept. */
    public static String shorten(String text) {
        StringBuilder clean = new StringBuilder();
        text.codePoints().limit(MAX_CHARACTERS)
                .map(point -> point == 0 || Character.getType(point) == Character.SURROGATE ? 0xFFFD : point)
                .forEach(clean::appendCodePoint);
        return clean.toString();
    }
}
