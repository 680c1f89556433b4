package dev.verdict.spring.internal;

import org.springframework.util.ClassUtils;

/** The optional libraries that the application has. */
public final class Libraries {
    public static final boolean HAS_SPRING_JDBC = has("org.springframework.jdbc.datasource.DelegatingDataSource");
    public static final boolean HAS_JPA =
            has("jakarta.persistence.EntityManager") && has("org.springframework.orm.jpa.JpaDialect");
    public static final boolean HAS_HIBERNATE = HAS_JPA && has("org.hibernate.Session");

    private Libraries() {
    }

    public static boolean has(String name) {
        return ClassUtils.isPresent(name, Libraries.class.getClassLoader());
    }

    public static IllegalStateException unsupported(String library, String versions, String missing) {
        return new IllegalStateException("Verdict's starter does not support " + library + ", which lacks " + missing
                + ": use a version from " + versions + ", or upgrade the starter");
    }
}
