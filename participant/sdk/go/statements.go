package synod

// No driver reports what a statement will do before it is sent, so these functions classify its text.

import (
	"regexp"
	"strings"
)

var (
	commentOrString = regexp.MustCompile(`(?s)--[^\n]*|/\*[^!].*?\*/|'[^']*'`)
	readingStart    = regexp.MustCompile(`^[\s(]*($|(SELECT|WITH|VALUES|TABLE|EXPLAIN|DECLARE|FETCH|CLOSE|SHOW|DESCRIBE|SET|RESET)\b)`)
	writingStart    = regexp.MustCompile(`(?i)^\s*(insert|update|delete)\b`)
	writingClause   = regexp.MustCompile(`\b(INSERT\s+INTO|DELETE\s+FROM|MERGE\s+INTO|UPDATE\s+(\S+\s+){1,4}SET)\b`)
	fromClause      = regexp.MustCompile(`\bFROM\b`)
	// A query that does nothing but call a function is how PostgreSQL's applications run their routines.
	functionCall    = regexp.MustCompile(`^\s*SELECT\s+(\*\s+FROM\s+)?([\w."]+)\(`)
	readingFunction = regexp.MustCompile(`^((PG_|CURRENT_|TXID_|JSON|TO_|GEN_RANDOM|UUID|REGEXP_|ST_|UTC_)\S*` +
		`|ABS|AGE|ARRAY|ARRAY_LENGTH|ARRAY_TO_STRING|CAST|CEIL|CHAR_LENGTH|CLOCK_TIMESTAMP|COALESCE|CONCAT|CONCAT_WS` +
		`|CONNECTION_ID|CONVERT|CONVERT_TZ|COUNT|CURDATE|CURRVAL|CURTIME|DATABASE|DATE|DATE_ADD|DATE_FORMAT|DATE_PART` +
		`|DATE_SUB|DATE_TRUNC|DATEDIFF|DECODE|ENCODE|EXISTS|EXTRACT|FLOOR|FORMAT|FOUND_ROWS|FROM_UNIXTIME|GENERATE_SERIES` +
		`|GET_LOCK|GREATEST|HASHTEXT|HEX|IF|IFNULL|LAST_INSERT_ID|LASTVAL|LEAST|LEFT|LENGTH|LOWER|MAKE_DATE|MAKE_INTERVAL` +
		`|MAKE_TIMESTAMP|MD5|MOD|NEXTVAL|NOW|NULLIF|POWER|RAND|RANDOM|RELEASE_LOCK|REPLACE|RIGHT|ROUND|ROW_COUNT` +
		`|SET_CONFIG|SHA2|SHA256|SLEEP|SPLIT_PART|SQRT|STATEMENT_TIMESTAMP|STRING_TO_ARRAY|SUBSTR|SUBSTRING|SYSDATE` +
		`|TIMESTAMPDIFF|TIMEZONE|TRANSACTION_TIMESTAMP|TRIM|TRUNC|UNIX_TIMESTAMP|UNNEST|UPPER|VERSION)$`)

	savepointStatement = regexp.MustCompile(
		"(?i)^\\s*(savepoint|release|rollback)\\s+((work|transaction|to|savepoint)\\s+)*[\"`]?([^\\s\"`;]+)[\"`]?[\\s;]*$")
	unlockCall = regexp.MustCompile(`(?i)^\s*(select|do)\s+(pg_advisory_unlock(_all)?|release_lock|release_all_locks)\s*\(`)
)

// mayWrite reports whether SQL may change data. Anything unknown counts, including the empty text of a batch. It misses a
// function that writes, if a query calls it for a table's rows.
func mayWrite(query string) bool {
	// The second test spares a bulk insert the scan of its values.
	if query == "" || writingStart.MatchString(query) {
		return true
	}
	for _, statement := range splitStatements(query) {
		if !readingStart.MatchString(statement) || writingClause.MatchString(statement) || callsRoutine(statement) {
			return true
		}
	}
	return false
}

func callsRoutine(statement string) bool {
	call := functionCall.FindStringSubmatch(statement)
	if call == nil || readingFunction.MatchString(call[2]) {
		return false
	}
	isTableFunction := call[1] != ""
	return isTableFunction || !fromClause.MatchString(statement)
}

// A savepointCommand is a statement that creates, releases or rolls back a savepoint.
type savepointCommand struct {
	// "savepoint", "release" or "rollback".
	keyword string
	name    string
}

// parseSavepoints returns the savepoint commands of a string in order, and whether it has any other statement.
func parseSavepoints(query string) (commands []savepointCommand, hasOthers bool) {
	// This spares most statements the much slower regular expressions.
	upper := strings.ToUpper(query)
	if !strings.Contains(upper, "SAVEPOINT") && !strings.Contains(upper, "RELEASE") && !strings.Contains(upper, "ROLLBACK") {
		return nil, true
	}
	for _, statement := range splitStatements(query) {
		if match := savepointStatement.FindStringSubmatch(statement); match != nil {
			commands = append(commands, savepointCommand{keyword: strings.ToLower(match[1]), name: strings.ToLower(match[4])})
		} else if strings.TrimSpace(statement) != "" {
			hasOthers = true
		}
	}
	return commands, hasOthers
}

// splitStatements returns the statements of a string in upper case, without their comments and string literals.
func splitStatements(query string) []string {
	return strings.Split(strings.ToUpper(commentOrString.ReplaceAllString(query, " ")), ";")
}
