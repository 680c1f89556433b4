package com.example.bank;

import javax.sql.DataSource;
import org.mariadb.jdbc.MariaDbDataSource;
import org.springframework.beans.factory.annotation.Value;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.boot.jdbc.XADataSourceWrapper;
import org.springframework.context.annotation.Bean;

/** Spring Boot configures PostgreSQL and Artemis. Only the second database needs a bean. */
@SpringBootApplication
public class Bank {
    public static void main(String[] arguments) {
        SpringApplication.run(Bank.class, arguments);
    }

    /** Not a default candidate, so that Spring Boot still makes its own data source. */
    @Bean(defaultCandidate = false)
    DataSource shopDataSource(XADataSourceWrapper wrapper, @Value("${shop.url}") String url) throws Exception {
        return wrapper.wrapDataSource(new MariaDbDataSource(url));
    }
}
