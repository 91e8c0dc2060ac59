<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <parent><groupId>example.synod</groupId><artifactId>synod-parent</artifactId><version>0.1.0</version></parent>
  <artifactId>synod-testing</artifactId>
  <description>Runs the tests of a service without an agent; add it with the scope test</description>

  <dependencies>
    <dependency><groupId>example.synod</groupId><artifactId>synod-core</artifactId><version>${project.version}</version></dependency>
    <dependency><groupId>example.synod</groupId><artifactId>synod-spring-boot-starter</artifactId><version>${project.version}</version><optional>true</optional></dependency>
    <dependency><groupId>org.junit.jupiter</groupId><artifactId>junit-jupiter-api</artifactId><optional>true</optional></dependency>
    <dependency><groupId>org.mockito</groupId><artifactId>mockito-core</artifactId><optional>true</optional></dependency>
    <dependency><groupId>org.springframework</groupId><artifactId>spring-test</artifactId><optional>true</optional></dependency>
    <dependency><groupId>org.springframework</groupId><artifactId>spring-orm</artifactId><optional>true</optional></dependency>
    <dependency><groupId>org.hibernate.orm</groupId><artifactId>hibernate-core</artifactId><optional>true</optional></dependency>
  </dependencies>
</project>
