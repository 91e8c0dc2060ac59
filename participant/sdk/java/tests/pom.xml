<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>example.synod</groupId>
  <artifactId>synod-tests</artifactId>
  <version>0.1.0</version>
  <description>The SDK's tests. They have a module of their own, because they run on either generation of Spring Boot.</description>

  <properties>
    <maven.compiler.release>25</maven.compiler.release>
    <maven.compiler.parameters>true</maven.compiler.parameters>
    <maven.compiler.proc>none</maven.compiler.proc>
    <project.build.sourceEncoding>UTF-8</project.build.sourceEncoding>
    <maven.install.skip>true</maven.install.skip>
    <maven.deploy.skip>true</maven.deploy.skip>
    <!-- The tests run briefly, so the optimizing compiler would only take CPU time. -->
    <argLine>-XX:TieredStopAtLevel=1 -XX:+UseSerialGC -Xmx400m</argLine>
  </properties>

  <profiles>
    <profile>
      <id>boot3</id>
      <activation><property><name>boot3</name></property></activation>
      <properties>
        <spring-boot.major>3</spring-boot.major>
        <spring-boot.version>3.5.16</spring-boot.version>
        <spring-cloud.version>2025.0.0</spring-cloud.version>
        <mybatis-plus.version>3.5.18</mybatis-plus.version>
      </properties>
      <dependencies>
        <dependency><groupId>org.springframework.boot</groupId><artifactId>spring-boot-starter-web</artifactId></dependency>
      </dependencies>
      <build>
        <plugins>
          <plugin>
            <artifactId>maven-compiler-plugin</artifactId>
            <configuration>
              <testExcludes>
                <!-- This does not use the starter, and needs a newer JUnit. -->
                <exclude>**/CommitTest.java</exclude>
                <!-- @ImportHttpServices is new in Spring Boot 4. -->
                <exclude>**/HttpServiceTest.java</exclude>
                <!-- The annotations of the slices have other packages in Spring Boot 3. -->
                <exclude>**/TestModeSliceTest.java</exclude>
              </testExcludes>
            </configuration>
          </plugin>
        </plugins>
      </build>
    </profile>
    <profile>
      <id>boot4</id>
      <activation><property><name>!boot3</name></property></activation>
      <properties>
        <spring-boot.major>4</spring-boot.major>
        <spring-boot.version>4.2.0</spring-boot.version>
        <spring-cloud.version>2026.0.0</spring-cloud.version>
        <mybatis-plus.version>3.5.17</mybatis-plus.version>
      </properties>
      <dependencies>
        <dependency><groupId>org.springframework.boot</groupId><artifactId>spring-boot-starter-webmvc</artifactId></dependency>
        <dependency><groupId>org.springframework.boot</groupId><artifactId>spring-boot-starter-flyway</artifactId></dependency>
        <dependency><groupId>org.springframework.boot</groupId><artifactId>spring-boot-data-jpa-test</artifactId></dependency>
        <dependency><groupId>org.springframework.boot</groupId><artifactId>spring-boot-webmvc-test</artifactId></dependency>
      </dependencies>
    </profile>
  </profiles>

  <dependencyManagement>
    <dependencies>
      <dependency><groupId>org.springframework.boot</groupId><artifactId>spring-boot-dependencies</artifactId><version>${spring-boot.version}</version><type>pom</type><scope>import</scope></dependency>
      <dependency><groupId>org.springframework.cloud</groupId><artifactId>spring-cloud-dependencies</artifactId><version>${spring-cloud.version}</version><type>pom</type><scope>import</scope></dependency>
    </dependencies>
  </dependencyManagement>

  <dependencies>
    <dependency><groupId>example.synod</groupId><artifactId>synod-spring-boot-starter</artifactId><version>${project.version}</version></dependency>
    <dependency><groupId>example.synod</groupId><artifactId>synod-testing</artifactId><version>${project.version}</version></dependency>
    <dependency><groupId>org.springframework.boot</groupId><artifactId>spring-boot-starter-data-jpa</artifactId></dependency>
    <dependency><groupId>org.springframework.boot</groupId><artifactId>spring-boot-starter-jooq</artifactId></dependency>
    <dependency><groupId>org.springframework.cloud</groupId><artifactId>spring-cloud-starter-openfeign</artifactId></dependency>
    <dependency><groupId>com.baomidou</groupId><artifactId>mybatis-plus-spring-boot${spring-boot.major}-starter</artifactId><version>${mybatis-plus.version}</version></dependency>
    <dependency><groupId>com.baomidou</groupId><artifactId>dynamic-datasource-spring-boot${spring-boot.major}-starter</artifactId><version>4.5.0</version></dependency>
    <dependency><groupId>com.alibaba</groupId><artifactId>druid-spring-boot-${spring-boot.major}-starter</artifactId><version>1.2.28</version></dependency>
    <dependency><groupId>com.fasterxml.jackson.core</groupId><artifactId>jackson-databind</artifactId></dependency>
    <dependency><groupId>org.postgresql</groupId><artifactId>postgresql</artifactId></dependency>
    <dependency><groupId>com.mysql</groupId><artifactId>mysql-connector-j</artifactId></dependency>
    <dependency><groupId>org.mariadb.jdbc</groupId><artifactId>mariadb-java-client</artifactId></dependency>
    <dependency><groupId>com.h2database</groupId><artifactId>h2</artifactId></dependency>
    <dependency><groupId>org.hsqldb</groupId><artifactId>hsqldb</artifactId></dependency>
    <dependency><groupId>org.xerial</groupId><artifactId>sqlite-jdbc</artifactId></dependency>
    <dependency><groupId>io.grpc</groupId><artifactId>grpc-netty-shaded</artifactId><version>1.84.1</version></dependency>
    <dependency><groupId>io.grpc</groupId><artifactId>grpc-stub</artifactId><version>1.84.1</version></dependency>
    <dependency><groupId>org.springframework.boot</groupId><artifactId>spring-boot-starter-actuator</artifactId></dependency>
    <dependency><groupId>org.springframework.boot</groupId><artifactId>spring-boot-starter-test</artifactId></dependency>
    <dependency><groupId>org.flywaydb</groupId><artifactId>flyway-database-postgresql</artifactId></dependency>
    <dependency><groupId>org.flywaydb</groupId><artifactId>flyway-mysql</artifactId></dependency>
    <dependency><groupId>org.hibernate.orm</groupId><artifactId>hibernate-envers</artifactId></dependency>
    <dependency><groupId>org.hibernate.orm</groupId><artifactId>hibernate-jcache</artifactId></dependency>
    <dependency><groupId>com.github.ben-manes.caffeine</groupId><artifactId>jcache</artifactId></dependency>
    <dependency><groupId>org.springframework.cloud</groupId><artifactId>spring-cloud-starter-circuitbreaker-resilience4j</artifactId></dependency>
    <dependency><groupId>org.springframework.cloud</groupId><artifactId>spring-cloud-starter-loadbalancer</artifactId></dependency>
    <dependency><groupId>org.springframework.retry</groupId><artifactId>spring-retry</artifactId><version>2.0.12</version></dependency>
    <dependency><groupId>net.ttddyy</groupId><artifactId>datasource-proxy</artifactId><version>1.11.0</version></dependency>
    <dependency><groupId>net.javacrumbs.shedlock</groupId><artifactId>shedlock-spring</artifactId><version>6.10.0</version></dependency>
    <dependency><groupId>net.javacrumbs.shedlock</groupId><artifactId>shedlock-provider-jdbc-template</artifactId><version>6.10.0</version></dependency>
  </dependencies>

  <build>
    <plugins>
      <plugin><artifactId>maven-resources-plugin</artifactId><version>3.5.0</version></plugin>
      <plugin><artifactId>maven-compiler-plugin</artifactId><version>3.16.0</version></plugin>
      <plugin>
        <artifactId>maven-surefire-plugin</artifactId>
        <version>3.6.1</version>
        <configuration>
          <environmentVariables>
            <!-- Some tests queue dozens of transactions for a small pool, which can take longer than the default of 5 s. -->
            <SYNOD_LOCK_TIMEOUT_MS>120000</SYNOD_LOCK_TIMEOUT_MS>
          </environmentVariables>
        </configuration>
      </plugin>
    </plugins>
  </build>
</project>
