<?xml version="1.0" encoding="UTF-8"?>
<project xmlns="http://maven.apache.org/POM/4.0.0" xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance"
         xsi:schemaLocation="http://maven.apache.org/POM/4.0.0 https://maven.apache.org/xsd/maven-4.0.0.xsd">
  <modelVersion>4.0.0</modelVersion>

  <parent>
    <groupId>dev.verdict</groupId>
    <artifactId>verdict-parent</artifactId>
    <version>0.3.0</version>
  </parent>
  <artifactId>verdict-client</artifactId>
  <description>Transactions, sagas and participants of Verdict.</description>

  <properties>
    <module.name>verdict.client</module.name>
    <mariadb.version>4.0.0</mariadb.version>
  </properties>

  <dependencies>
    <dependency>
      <groupId>io.grpc</groupId>
      <artifactId>grpc-netty-shaded</artifactId>
    </dependency>
    <dependency>
      <groupId>io.grpc</groupId>
      <artifactId>grpc-protobuf</artifactId>
    </dependency>
    <dependency>
      <groupId>io.grpc</groupId>
      <artifactId>grpc-stub</artifactId>
    </dependency>
    <dependency>
      <groupId>com.google.protobuf</groupId>
      <artifactId>protobuf-java</artifactId>
    </dependency>
    <!-- For the headers of events. gRPC needs it too. -->
    <dependency>
      <groupId>com.google.code.gson</groupId>
      <artifactId>gson</artifactId>
    </dependency>
  </dependencies>

  <build>
    <!-- All SDKs have the same tables. -->
    <resources>
      <resource>
        <directory>${checkout}/client/participant/src</directory>
        <targetPath>dev/verdict</targetPath>
        <includes>
          <include>postgres/table/verdict_branch.sql</include>
          <include>mysql/table/verdict_branch.sql</include>
        </includes>
      </resource>
      <resource>
        <directory>${shared.resources}</directory>
      </resource>
    </resources>
    <plugins>
      <plugin>
        <groupId>io.github.ascopes</groupId>
        <artifactId>protobuf-maven-plugin</artifactId>
        <version>5.1.14</version>
        <configuration>
          <protoc>${protobuf.version}</protoc>
          <sourceDirectories>
            <sourceDirectory>${checkout}/proto/proto</sourceDirectory>
          </sourceDirectories>
          <includes>
            <include>verdict/v1/verdict.proto</include>
          </includes>
          <ignoreProjectDependencies>true</ignoreProjectDependencies>
          <plugins>
            <plugin kind="binary-maven">
              <groupId>io.grpc</groupId>
              <artifactId>protoc-gen-grpc-java</artifactId>
              <version>${grpc.version}</version>
              <options>@generated=omit</options>
            </plugin>
          </plugins>
        </configuration>
        <executions>
          <execution>
            <goals>
              <goal>generate</goal>
            </goals>
          </execution>
        </executions>
      </plugin>
    </plugins>
  </build>

  <profiles>
    <!-- Maven resolves the dependencies of tests even if it skips the tests. -->
    <profile>
      <id>tests</id>
      <dependencies>
        <dependency>
          <groupId>dev.verdict</groupId>
          <artifactId>verdict-testing</artifactId>
          <scope>test</scope>
        </dependency>
        <dependency>
          <groupId>org.junit.jupiter</groupId>
          <artifactId>junit-jupiter</artifactId>
          <scope>test</scope>
        </dependency>
        <dependency>
          <groupId>dev.verdict</groupId>
          <artifactId>verdict-test-servers</artifactId>
          <version>${project.version}</version>
          <scope>test</scope>
          <exclusions>
            <exclusion>
              <groupId>org.apache.activemq</groupId>
              <artifactId>*</artifactId>
            </exclusion>
          </exclusions>
        </dependency>
      </dependencies>
    </profile>
  </profiles>
</project>
