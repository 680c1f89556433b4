package dev.verdict.clinic.services;

import java.io.IOException;
import org.springframework.beans.factory.annotation.Value;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.cache.annotation.CacheEvict;
import org.springframework.cache.annotation.CachePut;
import org.springframework.cache.annotation.Cacheable;
import org.springframework.cache.annotation.EnableCaching;
import org.springframework.context.annotation.Bean;
import org.springframework.data.redis.cache.RedisCacheConfiguration;
import org.springframework.data.redis.cache.RedisCacheManager;
import org.springframework.data.redis.connection.lettuce.LettuceConnectionFactory;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.PathVariable;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RestController;

/** A called service with Redis as its cache. It can run as a process. */
@EnableAutoConfiguration
@EnableCaching
@RestController
public class CachingService {
    private final JdbcTemplate jdbc;

    CachingService(JdbcTemplate jdbc) {
        this.jdbc = jdbc;
    }

    public static void main(String[] arguments) throws IOException {
        System.out.println("port " + SpringApplication.run(CachingService.class, arguments).getEnvironment()
                .getProperty("local.server.port"));
        // It ends with the test's JVM.
        System.in.read();
        System.exit(0);
    }

    @Bean
    static LettuceConnectionFactory redisConnectionFactory(@Value("${redis.port}") int port) {
        return new LettuceConnectionFactory("127.0.0.1", port);
    }

    /** Not each thread derives the same key. */
    @Bean
    static RedisCacheManager cacheManager(LettuceConnectionFactory redis) {
        return RedisCacheManager.builder(redis).transactionAware().cacheDefaults(
                RedisCacheConfiguration.defaultCacheConfig().computePrefixWith(name ->
                        (Thread.currentThread().getName().contains("evictions") ? "" : "röd \n") + name)).build();
    }

    @GetMapping({"/evict/{id}", "/put/{id}"})
    @Cacheable("keys")
    public String read(@PathVariable int id) {
        return jdbc.queryForObject("SELECT balance FROM account WHERE id = ?", String.class, id);
    }

    @GetMapping("/clear/{id}")
    @Cacheable("whole")
    public String readOfWhole(@PathVariable int id) {
        return read(id);
    }

    @PostMapping("/put/{id}")
    @CachePut("keys")
    public String put(@PathVariable int id) {
        jdbc.update("UPDATE account SET balance = balance + 5 WHERE id = ?", id);
        return read(id);
    }

    @PostMapping("/evict/{id}")
    @CacheEvict("keys")
    public void evict(@PathVariable int id) {
        put(id);
    }

    @PostMapping("/clear/{id}")
    @CacheEvict(cacheNames = "whole", allEntries = true)
    public void clear(@PathVariable int id) {
        put(id);
    }
}
