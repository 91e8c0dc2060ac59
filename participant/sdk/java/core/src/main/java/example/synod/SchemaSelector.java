package example.synod;

import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Statement;

/** Switches one session between the schemas of the handles that share it, and restores the pool's own afterwards. */
final class SchemaSelector {
    /** The arguments of {@code setCatalog} and {@code setSchema}. Null stands for the pool's default. */
    record Selection(String catalog, String schema) {
        static final Selection DEFAULT = new Selection(null, null);
    }

    private final Connection connection;
    /** Null if it is unknown. */
    private Selection selected = Selection.DEFAULT;
    /** Null until the session first leaves its default. */
    private Work<Void, SQLException> selectDefault;

    SchemaSelector(Connection connection) {
        this.connection = connection;
    }

    void select(Selection wanted) throws SQLException {
        if (wanted.equals(selected)) return;
        selected = null;
        if (selectDefault == null) selectDefault = saveDefault();
        else selectDefault.run();
        if (wanted.catalog != null) connection.setCatalog(wanted.catalog);
        if (wanted.schema != null) connection.setSchema(wanted.schema);
        selected = wanted;
    }

    /** On PostgreSQL, a rollback may have undone the selection. */
    void onRollback() {
        if (selectDefault != null) selected = null;
    }

    /** Prepares the connection for its next borrower. Its transaction must have ended. */
    void restore() throws SQLException {
        if (selectDefault == null) return;
        selectDefault.run();
        if (!connection.getAutoCommit()) connection.commit();
    }

    private Work<Void, SQLException> saveDefault() throws SQLException {
        if (connection.getMetaData().getDatabaseProductName().equals("PostgreSQL")) return saveSearchPath();
        String catalog = connection.getCatalog();
        String schema = connection.getSchema();
        return () -> {
            if (catalog != null) connection.setCatalog(catalog);
            if (schema != null) connection.setSchema(schema);
            return null;
        };
    }

    /** {@code setSchema} replaces the whole search path, but {@code getSchema} returns only one of its entries. */
    private Work<Void, SQLException> saveSearchPath() throws SQLException {
        String path;
        try (Statement show = connection.createStatement();
                ResultSet row = show.executeQuery("SHOW search_path")) {
            row.next();
            path = row.getString(1);
        }
        return () -> {
            try (PreparedStatement set = connection.prepareStatement("SELECT set_config('search_path', ?, false)")) {
                set.setString(1, path);
                set.execute();
                return null;
            }
        };
    }
}
