package dev.verdict.spring;

import org.springframework.util.ClassUtils;

/** The optional libraries that the application has. */
final class Libraries {
    static final boolean HAS_SPRING_JDBC = has("org.springframework.jdbc.datasource.DelegatingDataSource");
    static final boolean HAS_JPA =
            has("jakarta.persistence.EntityManager") && has("org.springframework.orm.jpa.JpaDialect");
    static final boolean HAS_HIBERNATE = HAS_JPA && has("org.hibernate.Session");

    private Libraries() {
    }

    static boolean has(String name) {
        return ClassUtils.isPresent(name, Libraries.class.getClassLoader());
    }

    static IllegalStateException unsupported(String library, String versions, String missing) {
        return new IllegalStateException("Verdict's starter does not support " + library + ", which lacks " + missing
                + ": use a version from " + versions + ", or upgrade the starter");
    }
}
