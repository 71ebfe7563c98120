package com.example.orders;

import com.zaxxer.hikari.HikariDataSource;
import java.net.URI;
import org.springframework.beans.factory.annotation.Value;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.boot.context.properties.ConfigurationProperties;
import org.springframework.context.annotation.Bean;
import org.springframework.context.event.EventListener;
import org.springframework.grpc.server.lifecycle.GrpcServerStartedEvent;

/** Copies a stream into a PostgreSQL table, each record exactly once and in order. */
@SpringBootApplication
public class OrdersApplication {
  public static void main(String[] args) {
    SpringApplication.run(OrdersApplication.class, args);
  }

  /** Converts a postgresql:// URL for JDBC. Remove this if you set spring.datasource.url. */
  @Bean
  @ConfigurationProperties("spring.datasource.hikari")
  HikariDataSource dataSource(@Value("${DATABASE_URL}") String databaseUrl) {
    var url = URI.create(databaseUrl);
    var pool = new HikariDataSource();
    var location = url.getRawSchemeSpecificPart();
    if (url.getUserInfo() != null) {
      var credentials = url.getUserInfo().split(":", 2);
      pool.setUsername(credentials[0]);
      pool.setPassword(credentials.length > 1 ? credentials[1] : null);
      location = "//" + location.substring(location.indexOf('@') + 1);
    }
    pool.setJdbcUrl("jdbc:postgresql:" + location);
    return pool;
  }

  @EventListener
  void printAddress(GrpcServerStartedEvent event) {
    System.out.println("listening on 127.0.0.1:" + event.getPort());
  }
}
