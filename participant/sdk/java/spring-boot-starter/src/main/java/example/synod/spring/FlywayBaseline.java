package example.synod.spring;

import java.sql.Connection;
import java.sql.ResultSet;
import java.sql.SQLException;
import org.flywaydb.core.api.configuration.FluentConfiguration;
import org.springframework.jdbc.UncategorizedSQLException;

/** On MySQL, the agent's tables are in the application's database, and Flyway rejects a first migration there. */
final class FlywayBaseline {
    private FlywayBaseline() {}

    /** Has Flyway record a baseline if the database has no other tables. */
    static void configure(FluentConfiguration flyway) {
        try (Connection connection = flyway.getDataSource().getConnection()) {
            if (connection.getMetaData().getDatabaseProductName().equals("PostgreSQL")
                    || flyway.getSchemas().length > 1) {
                return;
            }
            String database = flyway.getSchemas().length > 0 ? flyway.getSchemas()[0] : flyway.getDefaultSchema();
            ResultSet tables = connection
                    .getMetaData()
                    .getTables(database == null ? connection.getCatalog() : database, null, "%", null);
            while (tables.next()) if (!tables.getString("TABLE_NAME").startsWith("synod_")) return;
            flyway.baselineOnMigrate(true).baselineVersion("0");
        } catch (SQLException error) {
            throw new UncategorizedSQLException("listing the tables before Flyway's migration", null, error);
        }
    }
}
