package example.synod.spring;

import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Set;
import org.springframework.boot.context.properties.ConfigurationProperties;
import org.springframework.boot.context.properties.bind.Binder;
import org.springframework.boot.context.properties.bind.DefaultValue;
import org.springframework.core.env.Environment;

/**
 * The properties under {@code synod}.
 *
 * @param enabled Whether Synod can be used. If not, the application starts without an agent, and any use fails.
 * @param agent Addresses of the agent, separated by commas: unix:///PATH, tcp://TOKEN@HOST:PORT or tls://HOST:PORT.
 * @param sslBundle SSL bundle with the client certificate and the CA, for a tls:// address.
 * @param deadline Time limit of a transaction whose method has no timeout. The agent's default is 30 seconds.
 * @param databases Name of each database at the agent, by the name of its data source's bean. Needed if the agent has
 *     several.
 * @param poolsBehind Beans of the pools behind a wrapper or router that Synod does not know, by the name of its bean.
 * @param localDataSources Beans of data sources that never take part in a global transaction.
 * @param localFeignClients Names of the Feign clients whose requests never carry a transaction.
 * @param schema PostgreSQL schema of Synod's tables.
 */
@ConfigurationProperties("synod")
public record SynodProperties(
        @DefaultValue("true") boolean enabled,
        @DefaultValue("unix:///run/synod/agent.sock") String agent,
        String sslBundle,
        Duration deadline,
        @DefaultValue Map<String, String> databases,
        @DefaultValue Map<String, List<String>> poolsBehind,
        @DefaultValue Set<String> localDataSources,
        @DefaultValue Set<String> localFeignClients,
        @DefaultValue("synod") String schema) {
    /** Reads them for post-processors, which are created before the bean exists. */
    static SynodProperties of(Environment environment) {
        return Binder.get(environment).bindOrCreate("synod", SynodProperties.class);
    }
}
