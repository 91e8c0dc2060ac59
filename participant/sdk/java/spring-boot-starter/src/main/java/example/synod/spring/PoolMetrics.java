package example.synod.spring;

import example.synod.RegisteredPool;
import java.sql.SQLException;
import javax.sql.DataSource;
import org.springframework.boot.jdbc.metadata.DataSourcePoolMetadataProvider;

/**
 * Spring Boot's metrics read a private field of the pool, which is null in a {@link PoolProxy}. A {@link RegisteredPool}
 * unwraps to the original instead.
 */
final class PoolMetrics {
    private PoolMetrics() {}

    /** Makes a provider of metadata inspect the original pools. Returns any other bean as it is. */
    static Object adapt(Object bean) {
        // An application may inject a provider by its class, unless that is a lambda like those of Spring Boot.
        if (!(bean instanceof DataSourcePoolMetadataProvider provider)
                || !bean.getClass().isSynthetic()) return bean;
        return (DataSourcePoolMetadataProvider) source -> provider.getDataSourcePoolMetadata(skipProxy(source));
    }

    private static DataSource skipProxy(DataSource source) {
        try {
            return source.isWrapperFor(RegisteredPool.class) ? source.unwrap(RegisteredPool.class) : source;
        } catch (SQLException | RuntimeException noTarget) {
            // A router may have no target outside a request.
            return source;
        }
    }
}
