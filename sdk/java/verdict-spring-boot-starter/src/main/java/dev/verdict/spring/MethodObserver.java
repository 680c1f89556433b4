package dev.verdict.spring;

/** A resource of a caller's transaction, which hears of its outermost methods. Its own class needs Hibernate. */
interface MethodObserver {
    void startMethod();

    void endMethod();
}
