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
	readingFunction = regexp.MustCompile(`^((PG_|CURRENT_|TXID_|JSON|TO_|GEN_RANDOM|UUID)\S*|CAST|CLOCK_TIMESTAMP|COALESCE|` +
		`CONCAT|CONNECTION_ID|COUNT|CURRVAL|DATABASE|EXISTS|FOUND_ROWS|GENERATE_SERIES|GET_LOCK|LAST_INSERT_ID|LASTVAL|LOWER|` +
		`NEXTVAL|NOW|RAND|RANDOM|RELEASE_LOCK|ROW_COUNT|SET_CONFIG|SLEEP|UNNEST|UPPER|VERSION)$`)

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
	for _, statement := range strings.Split(strings.ToUpper(commentOrString.ReplaceAllString(query, " ")), ";") {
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

// parseSavepoint returns "savepoint", "release" or "rollback", and the savepoint's name. Both are empty for other SQL.
func parseSavepoint(query string) (command, name string) {
	match := savepointStatement.FindStringSubmatch(query)
	if match == nil {
		return "", ""
	}
	return strings.ToLower(match[1]), strings.ToLower(match[4])
}
