package dev.verdict.spring;

import dev.verdict.jta.VerdictTransactionManager;
import dev.verdict.spring.internal.Libraries;
import dev.verdict.spring.internal.tenants.WrappedPool;
import java.lang.reflect.AnnotatedElement;
import java.util.Objects;
import java.util.stream.Stream;
import org.springframework.beans.BeanWrapperImpl;
import org.springframework.beans.factory.ListableBeanFactory;
import org.springframework.core.annotation.MergedAnnotations;
import org.springframework.util.ClassUtils;

/** Refuses routing data sources whose databases would not commit together, and fits MyBatis to them. */
final class RouterCheck {
    private static final String MYBATIS = "org.apache.ibatis.session.SqlSessionFactory";
    private static final String DS_TRANSACTIONAL = "com.baomidou.dynamic.datasource.annotation.DSTransactional";

    private RouterCheck() {
    }

    static void run(ListableBeanFactory beans, VerdictProperties properties) {
        WrappedPool pool = properties.isPlain()
                ? new DataAccess(beans, beans.getBean(VerdictTransactionManager.class)).find().pool() : null;
        if (properties.routesEachStatement() && pool == null) {
            throw new IllegalStateException("verdict.route-each-statement needs verdict.compatibility=plain, a primary "
                    + "data source, and no JPA. With JPA, declare an entity manager factory for each database");
        }
        if (properties.routesEachStatement() && Libraries.has(MYBATIS)) {
            // Its cache would answer a query for one database with the rows of another.
            beans.getBeansOfType(ClassUtils.resolveClassName(MYBATIS, null)).values().forEach(
                    each -> new BeanWrapperImpl(each).setPropertyValue("configuration.localCacheScope", "STATEMENT"));
        }
        if (properties.routeEachStatement() == null && pool != null && isRouter(pool.source.getClass())) {
            throw new IllegalStateException("each transaction would stay in the database that the routing data source "
                    + "chooses at its start. Set verdict.route-each-statement=true to use several, or false to keep "
                    + "that");
        }
        if (Libraries.has(DS_TRANSACTIONAL) && !properties.allowDsTransactional()) {
            Stream.of(beans.getBeanDefinitionNames()).map(name -> beans.getType(name, false)).filter(Objects::nonNull)
                    .map(ClassUtils::getUserClass).filter(RouterCheck::hasOwnTransactions).findFirst()
                    .ifPresent(RouterCheck::refuseOwnTransactions);
        }
    }

    private static void refuseOwnTransactions(Class<?> type) {
        throw new IllegalStateException(type.getName() + " uses @DSTransactional, which commits each database alone, "
                + "and fails together with @Transactional: use only @Transactional. If that is intended, set "
                + "verdict.allow-ds-transactional=true");
    }

    /** Spring and dynamic-datasource each have a class of this name. */
    private static boolean isRouter(Class<?> type) {
        return type != null
                && (type.getSimpleName().equals("AbstractRoutingDataSource") || isRouter(type.getSuperclass()));
    }

    private static boolean hasOwnTransactions(Class<?> type) {
        try {
            return Stream.<AnnotatedElement>concat(Stream.of(type), Stream.of(type.getMethods()))
                    .anyMatch(each -> MergedAnnotations.from(each).isPresent(DS_TRANSACTIONAL));
        } catch (LinkageError lacksAnOptionalLibrary) {
            return false;
        }
    }
}
