package dev.verdict.internal;

/** Texts, as they are read, sent and stored. */
public final class Texts {
    private static final int MAX_CHARACTERS = 500;

    private Texts() {
    }

    /** Editors on Windows add a byte-order mark, and a file that was joined from several has marks in the middle. */
    public static String withoutMarks(String text) {
        return text.replace("\uFEFF", "");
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
