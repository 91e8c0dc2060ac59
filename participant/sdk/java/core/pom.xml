<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <parent><groupId>example.synod</groupId><artifactId>synod-parent</artifactId><version>0.1.0</version></parent>
  <artifactId>synod-core</artifactId>
  <description>Atomic transactions across the databases of several services, for plain JDBC</description>

  <dependencies>
    <dependency><groupId>com.fasterxml.jackson.core</groupId><artifactId>jackson-databind</artifactId><optional>true</optional></dependency>
    <dependency><groupId>tools.jackson.core</groupId><artifactId>jackson-databind</artifactId><optional>true</optional></dependency>
    <dependency><groupId>io.github.openfeign</groupId><artifactId>feign-core</artifactId><optional>true</optional></dependency>
    <dependency><groupId>com.alibaba</groupId><artifactId>druid</artifactId><version>1.2.28</version><optional>true</optional></dependency>
    <dependency><groupId>com.zaxxer</groupId><artifactId>HikariCP</artifactId><optional>true</optional></dependency>
    <dependency><groupId>io.grpc</groupId><artifactId>grpc-api</artifactId><version>1.84.1</version><optional>true</optional></dependency>
    <dependency><groupId>org.junit.jupiter</groupId><artifactId>junit-jupiter-api</artifactId><optional>true</optional></dependency>
  </dependencies>
</project>
