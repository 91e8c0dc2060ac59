package adapter;

import static adapter.Operations.uses;

import java.io.IOException;
import java.util.HashMap;
import java.util.Map;
import java.util.regex.Pattern;

/** Reports the libraries that the integration exercises, for the table in the guide. */
public final class Versions {
    private Versions() {}

    public static void print() throws IOException {
        System.out.println(Operations.JSON.writeValueAsString(Map.of("database", database(), "other", other())));
    }

    private static Map<String, String> database() {
        Map<String, String> versions = new HashMap<>();
        if (uses("postgresql")) versions.put("pgjdbc", of("postgresql"));
        if (uses("mysql")) versions.put("MySQL Connector/J", of("mysql-connector-j"));
        if (uses("mariadb")) versions.put("MariaDB Connector/J", of("mariadb-java-client"));
        if (uses("druid")) versions.put("Druid", of("druid"));
        else versions.put("HikariCP", of("HikariCP"));
        if (uses("dynamic")) versions.put("dynamic-datasource", of("dynamic-datasource-spring"));
        if (!uses("jdbc")) versions.put("JdbcTemplate", of("spring-jdbc"));
        if (uses("jpa")) versions.put("Hibernate", of("hibernate-core"));
        if (uses("jooq")) versions.put("jOOQ", of("jooq"));
        if (uses("mybatis")) {
            versions.put("MyBatis", of("mybatis"));
            versions.put("MyBatis-Plus", of("mybatis-plus"));
        }
        return versions;
    }

    private static Map<String, String> other() {
        Map<String, String> versions = new HashMap<>();
        versions.put("Java", String.valueOf(Runtime.version().feature()));
        if (uses("jdbc")) versions.put("grpc-java", of("grpc-api"));
        else versions.put("Spring Boot, with Spring MVC", of("spring-boot"));
        if (uses("feign")) versions.put("Spring Cloud OpenFeign", of("spring-cloud-openfeign-core"));
        if (uses("restclient")) versions.put("RestClient", of("spring-web"));
        if (uses("resttemplate")) versions.put("RestTemplate", of("spring-web"));
        if (uses("interface")) versions.put("HTTP interface clients", of("spring-web"));
        return versions;
    }

    /** Returns the version of an artifact on the class path. Not every manifest has one. */
    private static String of(String artifact) {
        Pattern jar = Pattern.compile("/" + artifact + "-(\\d[\\d.]*)(\\.Final)?\\.jar");
        return jar.matcher(System.getProperty("java.class.path"))
                .results()
                .findFirst()
                .orElseThrow()
                .group(1);
    }
}
