<project>
  <modelVersion>4.0.0</modelVersion>
  <parent><groupId>org.springframework.boot</groupId><artifactId>spring-boot-starter-parent</artifactId><version>2.7.18</version><relativePath/></parent>
  <groupId>example.synod</groupId><artifactId>boot2</artifactId><version>1</version>
  <description>The class path of an application on Spring Boot 2, which the starter rejects</description>
  <dependencies>
    <dependency><groupId>example.synod</groupId><artifactId>synod-spring-boot-starter</artifactId><version>0.1.0</version></dependency>
  </dependencies>
</project>
