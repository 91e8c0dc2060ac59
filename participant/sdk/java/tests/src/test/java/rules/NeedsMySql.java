package rules;

import java.lang.annotation.Retention;
import java.lang.annotation.RetentionPolicy;
import org.junit.jupiter.api.condition.EnabledIfEnvironmentVariable;

/** Skips a test unless there is a MySQL or MariaDB server. */
@Retention(RetentionPolicy.RUNTIME)
@EnabledIfEnvironmentVariable(named = "MYSQL_URL", matches = ".+", disabledReason = "MYSQL_URL is not set")
@interface NeedsMySql {}
