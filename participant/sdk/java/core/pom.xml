<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <parent><groupId>example.synod</groupId><artifactId>synod-parent</artifactId><version>0.1.0</version></parent>
  <artifactId>synod-core</artifactId>
  <description>Atomic transactions across the databases of several services, for plain JDBC</description>

  <dependencies>
    <dependency><groupId>tools.jackson.core</groupId><artifactId>jackson-databind</artifactId></dependency>
    <dependency><groupId>com.zaxxer</groupId><artifactId>HikariCP</artifactId><optional>true</optional></dependency>
    <dependency><groupId>io.grpc</groupId><artifactId>grpc-api</artifactId><optional>true</optional></dependency>
    <dependency><groupId>org.junit.jupiter</groupId><artifactId>junit-jupiter-api</artifactId><optional>true</optional></dependency>
  </dependencies>
</project>
