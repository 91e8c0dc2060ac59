package synod

// No driver reports what a statement will do before it is sent, so these functions classify its text.

import (
	"regexp"
	"slices"
	"strings"
)

var (
	// The group is a quoted name, in which a comment or a string does not begin.
	commentOrString = regexp.MustCompile("(?s)--[^\\n]*|/\\*[^!].*?\\*/|'[^']*'|(" + quotedName.String() + ")")
	quotedName      = regexp.MustCompile("\"[^\"]*\"|`[^`]*`")

	readingStart   = regexp.MustCompile(`^[\s(]*($|(select|with|values|table|explain|declare|fetch|close|show|describe|set|reset)\b)`)
	writingStart   = regexp.MustCompile(`(?i)^\s*(insert|update|delete)\b`)
	rowLock        = regexp.MustCompile(`\bfor\s+(no\s+key\s+)?update\b`)
	writingKeyword = regexp.MustCompile(`\b(insert|update|delete|merge|into|set\s+statement)\b`)
	// After AS, the parentheses hold an alias's columns or a type's size.
	callOrAlias = regexp.MustCompile(`(\bas\s+)?([\pL\d_.$]+)\s*\(`)

	savepointStatement = regexp.MustCompile(
		"^\\s*(savepoint|release|rollback)\\s+((work|transaction|to|savepoint)\\s+)*[\"`]?([^\\s\"`;]+)[\"`]?[\\s;]*$")
	unlockCall = regexp.MustCompile(`(?i)^\s*(select|do)\s+(pg_advisory_unlock(_all)?|release_lock|release_all_locks)\s*\(`)
)

// The keywords and built-in functions that precede a parenthesis, and change no rows. See participant/sdk/statements.json.
var (
	readingCalls = strings.Fields(`abs against age all and any array array_agg array_length array_position array_to_string as avg between bool_and
		bool_or by cardinality cast ceil char char_length clock_timestamp coalesce concat concat_ws connection_id convert
		convert_tz count curdate currval curtime database date date_add date_format date_part date_sub date_trunc datediff
		decimal decode dense_rank distinct else encode except exists explain extract filter first_value floor format
		found_rows from from_unixtime generate_series get_lock greatest group group_concat hashtext having hex if ifnull
		ilike in index intersect join lag last_insert_id lastval lateral lead least left length like limit lower make_date
		make_interval match materialized max md5 min mod nextval not now nullif numeric offset on or over position power
		rand random rank release_lock replace right round row row_count row_number row_to_json select set set_config sha2
		sha256 sleep some split_part sqrt string_agg string_to_array substr substring sum sysdate then timestamp
		timestampdiff timezone trim trunc union unix_timestamp unnest upper using values varchar version when where`)
	readingPrefixes = strings.Fields("current_ gen_random_ json_ jsonb_ pg_ regexp_ st_ to_ txid_ utc_ uuid")
)

// mayWrite returns false only if SQL certainly changes no rows. A query that calls an unknown function may write, and so
// may a COPY, whose text is empty.
func mayWrite(query string) bool {
	// The second test spares a bulk insert the scan of its values.
	if query == "" || writingStart.MatchString(query) {
		return true
	}
	return slices.ContainsFunc(splitStatements(query), func(statement string) bool {
		code := rowLock.ReplaceAllString(quotedName.ReplaceAllString(statement, "quoted"), " ")
		return !readingStart.MatchString(code) || writingKeyword.MatchString(code) || callsUnknownFunction(code)
	})
}

func callsUnknownFunction(code string) bool {
	return slices.ContainsFunc(callOrAlias.FindAllStringSubmatch(code, -1), func(match []string) bool {
		isAlias := match[1] != ""
		return !isAlias && !isReadingCall(strings.TrimPrefix(match[2], "pg_catalog."))
	})
}

func isReadingCall(name string) bool {
	hasPrefix := func(prefix string) bool { return strings.HasPrefix(name, prefix) }
	hasSchema := strings.Contains(name, ".")
	return !hasSchema && (slices.Contains(readingCalls, name) || slices.ContainsFunc(readingPrefixes, hasPrefix))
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
			commands = append(commands, savepointCommand{keyword: match[1], name: match[4]})
		} else if strings.TrimSpace(statement) != "" {
			hasOthers = true
		}
	}
	return commands, hasOthers
}

// splitStatements returns the statements of a string in lower case, without their comments and string literals.
func splitStatements(query string) []string {
	return strings.Split(strings.ToLower(commentOrString.ReplaceAllString(query, " $1")), ";")
}
