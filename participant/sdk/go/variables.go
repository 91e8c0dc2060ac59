package synod

import (
	"cmp"
	"os"
	"strings"
)

const byteOrderMark = "\ufeff"

var invisibleCharacters = strings.NewReplacer(byteOrderMark, "", "\r", "", "\n", "")

// readVariable returns a variable's value, which is empty if it is unset. An env file's byte order mark ends up in the name of
// its first variable.
func readVariable(name string) string {
	return cleanSetting(cmp.Or(os.Getenv(name), os.Getenv(byteOrderMark+name)))
}

// cleanSetting removes what a file can leave in a value: byte order marks, line endings, and surrounding whitespace.
func cleanSetting(value string) string {
	return strings.TrimSpace(invisibleCharacters.Replace(value))
}
