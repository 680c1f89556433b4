// Package sqltext finds the statements in a text of SQL that begin or end a transaction.
package sqltext

import (
	"regexp"
	"slices"
	"strings"
)

var (
	dollarQuote = regexp.MustCompile(`^\$([A-Za-z_[:^ascii:]][\w[:^ascii:]]*)?\$`)
	// PostgreSQL joins two strings if a line break is between them. The second one has the escapes of the first.
	continuation = regexp.MustCompile(`^[ \t\f]*(--[^\n\r]*)?[\n\r](\s|--[^\n\r]*[\n\r])*'`)
	// MariaDB and MySQL run what is within such a comment.
	versionComment = regexp.MustCompile(`^/\*M?!\d*`)
)

// ControlsTransaction reads backslashes as the server does by default.
func ControlsTransaction(sql string, isPostgres bool) bool {
	s := scanner{sql, isPostgres}
	for s.rest != "" {
		var head [3]string
		previous, isInFunction := "", false
		for count := 0; s.rest != ""; count++ {
			token := s.next()
			if token == ";" && !isInFunction {
				break
			}
			if count < len(head) {
				head[count] = token
			} else if count == len(head) && !strings.Contains(s.rest, ";") {
				s.rest = ""
			}
			// The body of a function, from BEGIN ATOMIC to END, has semicolons of its own.
			if isPostgres && head[0] == "create" && previous == "begin" && token == "atomic" {
				isInFunction = true
			} else if token == "end" && (previous == ";" || previous == "atomic") {
				isInFunction = false
			}
			previous = token
		}
		if isControl(head, isPostgres) {
			return true
		}
	}
	return false
}

// MayCallProcedure is for MariaDB and MySQL. A compound statement is like a call. readsCount says that the first statement of such
// a text uses ROW_COUNT() or FOUND_ROWS(), which a query before it would change.
func MayCallProcedure(sql string) (calls, readsCount bool) {
	s := scanner{rest: sql}
	for previous, isFirst := ";", true; s.rest != ""; {
		token := s.next()
		switch token {
		case "select", "insert", "update", "delete", "with":
			if previous == ";" && !calls && !strings.Contains(s.rest, ";") {
				return false, false
			}
		// CALL is a reserved word, but EXECUTE can be a name.
		case "call":
			calls = calls || previous != "." && previous != "@"
		case "execute":
			calls = calls || previous == ";"
		case "atomic":
			calls = calls || previous == "not"
		case "(":
			readsCount = readsCount || isFirst && (previous == "row_count" || previous == "found_rows")
		case ";":
			isFirst = false
		}
		previous = token
	}
	return calls, calls && readsCount
}

func isControl(head [3]string, isPostgres bool) bool {
	switch head[0] {
	case "commit", "abort", "xa":
		return true
	case "rollback":
		return !slices.Contains(head[1:], "to")
	case "start":
		return head[1] == "transaction"
	case "prepare":
		return head[1] == "transaction" && head[2] != "as" && head[2] != "(" && isPostgres
	// MariaDB's compound statements also have these two.
	case "begin":
		return isPostgres || head[1] == "" || head[1] == "work"
	case "end":
		return isPostgres
	}
	return false
}

type scanner struct {
	rest       string
	isPostgres bool
}

// next returns a token in lower case, ' for all that is quoted, or nothing at the end.
func (s *scanner) next() string {
	for s.rest != "" {
		switch c := s.rest[0]; {
		case c <= ' ':
			s.skip(1)
		case s.has("--") && (s.isPostgres || len(s.rest) == 2 || s.rest[2] <= ' '), c == '#' && !s.isPostgres:
			s.skip(strings.IndexFunc(s.rest, func(r rune) bool { return r == '\n' || r == '\r' && s.isPostgres }))
		case s.has("/*") && !s.isPostgres && versionComment.MatchString(s.rest):
			s.skip(len(versionComment.FindString(s.rest)))
		case s.has("*/") && !s.has("*/*") && !s.isPostgres:
			s.skip(2)
		case s.has("/*"):
			s.skipComment()
		case c == '\'' || c == '"' || c == '`' && !s.isPostgres:
			s.skip(1)
			s.skipQuoted(c, !s.isPostgres && c != '`')
			return "'"
		case s.isPostgres && (s.has("e'") || s.has("E'")):
			for opening := 2; opening > 0; opening = len(continuation.FindString(s.rest)) {
				s.skip(opening)
				s.skipQuoted('\'', true)
			}
			return "'"
		case s.isPostgres && c == '$' && dollarQuote.MatchString(s.rest):
			tag := dollarQuote.FindString(s.rest)
			_, s.rest, _ = strings.Cut(s.rest[len(tag):], tag)
			return "'"
		default:
			length := 1
			for isLetter(c) && length < len(s.rest) && isInWord(s.rest[length]) {
				length++
			}
			token := s.rest[:length]
			s.skip(length)
			return strings.ToLower(token)
		}
	}
	return ""
}

func isLetter(c byte) bool { return c == '_' || c >= 0x80 || 'a' <= c|0x20 && c|0x20 <= 'z' }

func isInWord(c byte) bool { return isLetter(c) || c == '$' || '0' <= c && c <= '9' }

func (s *scanner) has(prefix string) bool { return strings.HasPrefix(s.rest, prefix) }

// skip takes a negative length for all the rest.
func (s *scanner) skip(length int) {
	if length < 0 || length > len(s.rest) {
		length = len(s.rest)
	}
	s.rest = s.rest[length:]
}

func (s *scanner) skipQuoted(quote byte, hasEscapes bool) {
	for s.rest != "" {
		c := s.rest[0]
		s.skip(1)
		if c == '\\' && hasEscapes || c == quote && s.has(string(quote)) {
			s.skip(1)
		} else if c == quote {
			return
		}
	}
}

func (s *scanner) skipComment() {
	s.skip(2)
	for depth := 1; depth > 0 && s.rest != ""; s.skip(1) {
		if s.has("*/") {
			depth--
			s.skip(1)
		} else if s.has("/*") && s.isPostgres {
			depth++
			s.skip(1)
		}
	}
}
