package dev.verdict.spring.released;

import dev.verdict.spring.VerdictAutoConfiguration;
import jakarta.persistence.Entity;
import jakarta.persistence.EntityManagerFactory;
import jakarta.persistence.Id;
import javax.sql.DataSource;
import org.postgresql.xa.PGXADataSource;
import org.springframework.beans.factory.annotation.Value;
import org.springframework.boot.autoconfigure.ImportAutoConfiguration;
import org.springframework.boot.jdbc.XADataSourceWrapper;
import org.springframework.context.annotation.Bean;
import org.springframework.jdbc.datasource.DataSourceTransactionManager;
import org.springframework.jdbc.datasource.DriverManagerDataSource;
import org.springframework.orm.jpa.JpaTransactionManager;
import org.springframework.orm.jpa.LocalContainerEntityManagerFactoryBean;
import org.springframework.orm.jpa.vendor.HibernateJpaVendorAdapter;
import org.springframework.transaction.PlatformTransactionManager;

/** Configurations that work with release 0.1.2. They must stay as they are. */
final class Programs {
    private Programs() {
    }

    @Entity(name = "account")
    public static class Account {
        @Id
        int id;
        long balance;
    }

    @ImportAutoConfiguration(VerdictAutoConfiguration.class)
    static class Bank {
        @Bean
        DataSource dataSource(XADataSourceWrapper wrapper, @Value("${url}") String url) throws Exception {
            PGXADataSource source = new PGXADataSource();
            source.setUrl(url);
            return wrapper.wrapDataSource(source);
        }
    }

    static class SecondManager {
        @Bean(defaultCandidate = false)
        DataSourceTransactionManager local(DataSource source) {
            return new DataSourceTransactionManager(source);
        }
    }

    static class OnlyManager {
        @Bean
        PlatformTransactionManager local(DataSource source) {
            return new DataSourceTransactionManager(source);
        }
    }

    static class Reports {
        @Bean(defaultCandidate = false)
        DataSource reports(@Value("${url}") String url) {
            return new DriverManagerDataSource(url);
        }
    }

    static class LocalJpa {
        @Bean
        LocalContainerEntityManagerFactoryBean entityManagerFactory(DataSource source) {
            LocalContainerEntityManagerFactoryBean factory = new LocalContainerEntityManagerFactoryBean();
            factory.setDataSource(source);
            factory.setPackagesToScan(getClass().getPackageName());
            factory.setJpaVendorAdapter(new HibernateJpaVendorAdapter());
            return factory;
        }

        @Bean(defaultCandidate = false)
        PlatformTransactionManager local(EntityManagerFactory factory) {
            return new JpaTransactionManager(factory);
        }
    }
}
