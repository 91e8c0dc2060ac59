package rules;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static org.assertj.core.api.Assertions.catchThrowable;

import com.alibaba.druid.pool.DruidDataSource;
import com.baomidou.mybatisplus.core.mapper.BaseMapper;
import com.baomidou.mybatisplus.extension.toolkit.Db;
import example.synod.RegisteredPool;
import example.synod.RetryableException;
import example.synod.Synod;
import example.synod.Transaction;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.List;
import javax.sql.DataSource;
import org.apache.ibatis.annotations.Mapper;
import org.jooq.DSLContext;
import org.jooq.impl.DSL;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.RegisterExtension;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.boot.test.context.runner.ApplicationContextRunner;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.transaction.support.TransactionTemplate;

/** MyBatis-Plus, jOOQ and Druid, as their own starters configure them. */
@NeedsMySql
class LibraryTest {
    static final String URL = Databases.mysql("libraries");

    @RegisterExtension
    static TestAgent agent = new TestAgent(URL);

    static class Item {
        Integer id;

        Item(Integer id) {
            this.id = id;
        }
    }

    @Mapper
    interface ItemMapper extends BaseMapper<Item> {}

    /** Runs work in global transactions, and compares the table with their outcomes. */
    record Checker(Synod synod, JdbcTemplate jdbc, TransactionTemplate local) {
        Checker {
            jdbc.execute("CREATE TABLE IF NOT EXISTS item (id INT PRIMARY KEY)");
        }

        /** Takes work that inserts the items 1 and 2, and runs it with and without a local transaction. */
        void followsTheOutcome(Runnable work) {
            for (Runnable variant : List.of(work, inLocalTransaction(work))) {
                aborts("never completes", () -> {
                    variant.run();
                    Transaction.current().orElseThrow().beginCall("POST", "a call that never completes");
                });
                commits(variant, 1, 2);
            }
        }

        Runnable inLocalTransaction(Runnable work) {
            return () -> local.executeWithoutResult(status -> work.run());
        }

        void commits(Runnable work, Integer... ids) {
            run(work);
            assertThat(ids()).containsExactly(ids);
        }

        void aborts(String message, Runnable work) {
            assertThatThrownBy(() -> run(work)).hasStackTraceContaining(message);
            assertThat(ids()).isEmpty();
        }

        private void run(Runnable work) {
            jdbc.execute("DELETE FROM item");
            synod.transaction(() -> {
                work.run();
                return null;
            });
        }

        private List<Integer> ids() {
            return jdbc.queryForList("SELECT id FROM item ORDER BY id", Integer.class);
        }
    }

    @ParameterizedTest
    @ValueSource(strings = {"simple", "batch"})
    void writesAndBatchesOfMyBatisPlusFollowTheOutcome(String executor) {
        with("mybatis,druid")
                .withPropertyValues(
                        "mybatis-plus.executor-type=" + executor,
                        "spring.datasource.druid.pool-prepared-statements=true")
                .run(context -> {
                    Checker checker = context.getBean(Checker.class);
                    ItemMapper mapper = context.getBean(ItemMapper.class);
                    List<Item> items = List.of(new Item(1), new Item(2));
                    checker.followsTheOutcome(() -> items.forEach(mapper::insert));
                    checker.followsTheOutcome(() -> mapper.insert(items));
                    checker.followsTheOutcome(() -> Db.saveBatch(items, 1));
                    checker.followsTheOutcome(() -> Db.saveOrUpdateBatch(items));
                    checker.aborts("Duplicate entry", () -> Db.saveBatch(List.of(new Item(1), new Item(1)), 1));
                });
    }

    @Test
    void transactionsOfJooqNeverCommitAlone() {
        with("jooq").run(context -> {
            Checker checker = context.getBean(Checker.class);
            DSLContext dsl = context.getBean(DSLContext.class);
            Runnable batch = () ->
                    dsl.batch("INSERT INTO item VALUES (?)").bind(1).bind(2).execute();
            checker.followsTheOutcome(batch);
            checker.followsTheOutcome(() -> dsl.transaction(nested -> batch.run()));

            Runnable partlyUndone = () -> {
                dsl.execute("INSERT INTO item VALUES (2)");
                catchThrowable(() -> dsl.transaction(nested -> batch.run()));
            };
            checker.commits(checker.inLocalTransaction(partlyUndone), 2);
            checker.aborts("a local transaction has rolled back", partlyUndone);

            DSLContext withoutSpring = DSL.using(context.getBean(DataSource.class), dsl.dialect());
            checker.aborts(
                    "remove the local transaction",
                    () -> withoutSpring.transaction(own -> own.dsl().execute("INSERT INTO item VALUES (1)")));
        });
    }

    @ParameterizedTest
    @ValueSource(
            strings = {"spring.datasource.druid.filters=stat,wall", "spring.datasource.druid.filter.wall.enabled=true"})
    void wallFilterIsRejectedAtStartupWithItsSetting(String property) {
        StartupTest.assertRejected(with("druid").withPropertyValues(property), property.split("=")[0]);
    }

    @Test
    void druidMustNotReclaimTheConnectionOfABranch() {
        try (DruidDataSource pool = Databases.druid(URL)) {
            pool.setRemoveAbandoned(true);
            pool.setRemoveAbandonedTimeout(10);
            assertThatThrownBy(() -> Synod.register(pool)).hasMessageContaining("removeAbandonedTimeout");
        }
    }

    @Test
    void exhaustedDruidPoolIsRetryable() throws SQLException {
        try (DruidDataSource druid = Databases.druid(URL);
                Synod synod = Synod.builder().build()) {
            RegisteredPool pool = Synod.register(druid);
            List<Connection> borrowed = List.of(pool.getConnection(), pool.getConnection(), pool.getConnection());
            druid.setMaxWait(100);
            assertThatThrownBy(() -> synod.transaction(() -> pool.enlist().createStatement()))
                    .isInstanceOf(RetryableException.class);
            for (Connection connection : borrowed) connection.close();
        }
    }

    private static ApplicationContextRunner with(String libraries) {
        return Boot.with(libraries)
                .withPropertyValues(Databases.properties("spring.datasource", URL))
                .withBean(Checker.class);
    }
}
