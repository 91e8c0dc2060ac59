package rules;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static org.springframework.test.web.servlet.request.MockMvcRequestBuilders.post;
import static org.springframework.test.web.servlet.result.MockMvcResultMatchers.status;

import example.synod.Transaction;
import example.synod.testing.SynodTestMode;
import java.io.IOException;
import javax.sql.DataSource;
import org.junit.jupiter.api.Nested;
import org.junit.jupiter.api.Test;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.boot.autoconfigure.AutoConfigurationPackage;
import org.springframework.boot.data.jpa.test.autoconfigure.DataJpaTest;
import org.springframework.boot.jdbc.test.autoconfigure.JdbcTest;
import org.springframework.boot.webmvc.test.autoconfigure.WebMvcTest;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.test.context.ContextConfiguration;
import org.springframework.test.context.bean.override.mockito.MockitoBean;
import org.springframework.test.context.transaction.TestTransaction;
import org.springframework.test.web.servlet.MockMvc;
import org.springframework.transaction.annotation.Transactional;

/** The test mode in Spring Boot's slices, which leave out the starter's auto-configuration. */
class TestModeSliceTest {
    @AutoConfigurationPackage(basePackages = "none")
    static class Application {}

    @SynodTestMode
    @ContextConfiguration(classes = {Application.class, ModeCases.Service.class})
    @Transactional
    abstract static class DatabaseSlice {
        @Test
        void scopeIsASavepoint(@Autowired ModeCases.Service service, @Autowired JdbcTemplate jdbc) throws Throwable {
            service.global(() -> jdbc.update("INSERT INTO log VALUES ('committed')"));
            assertThatThrownBy(() -> service.global(() -> {
                        jdbc.update("INSERT INTO log VALUES ('aborted')");
                        throw new IOException();
                    }))
                    .isInstanceOf(IOException.class);
            assertThat(jdbc.queryForList("SELECT name FROM log", String.class)).containsExactly("committed");
            TestTransaction.end();
            assertThat(jdbc.queryForList("SELECT name FROM log")).isEmpty();
        }
    }

    @Nested
    @JdbcTest
    class Jdbc extends DatabaseSlice {}

    @Nested
    @DataJpaTest(properties = {"libraries=jpa", "spring.jpa.properties.hibernate.cache.use_second_level_cache=false"})
    class Jpa extends DatabaseSlice {}

    @Nested
    @WebMvcTest
    @SynodTestMode
    @ContextConfiguration(classes = ModeCases.Service.class)
    @MockitoBean(types = {JdbcTemplate.class, DataSource.class})
    class WebMvc {
        @Test
        void routeRunsOnlyWithoutARealTransaction(@Autowired MockMvc client) throws Exception {
            client.perform(post("/201")).andExpect(status().isCreated());
            client.perform(post("/201").header(Transaction.CONTEXT_HEADER, "AAAA"))
                    .andExpect(status().isBadRequest());
        }
    }
}
