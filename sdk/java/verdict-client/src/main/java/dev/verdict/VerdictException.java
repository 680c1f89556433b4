package dev.verdict;

/** The base class of this library's errors. */
public abstract class VerdictException extends RuntimeException {
    private static final long serialVersionUID = 1;

    VerdictException(String message, Throwable cause) {
        super(message, cause);
    }
}
