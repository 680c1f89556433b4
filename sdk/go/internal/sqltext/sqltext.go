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
	dataVerbs      = []string{"select", "insert", "update", "delete", "replace", "with", "("}
	writeVerbs     = []string{"insert", "update", "delete", "merge"}
)

// ControlsTransaction reads backslashes as the server does by default.
func ControlsTransaction(sql string, isPostgres bool) bool {
	s := scanner{rest: sql, isPostgres: isPostgres}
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

// IsRollback reports whether the text begins with ROLLBACK.
func IsRollback(sql string, isPostgres bool) bool {
	s := scanner{rest: sql, isPostgres: isPostgres}
	return s.next() == "rollback"
}

// IsWrite reports whether a text of PostgreSQL begins with INSERT, UPDATE, DELETE or MERGE.
func IsWrite(sql string) bool {
	s := scanner{rest: sql, isPostgres: true}
	return slices.Contains(writeVerbs, s.next())
}

// AlwaysInserts reports whether a text of PostgreSQL is an INSERT that adds rows unless it fails.
func AlwaysInserts(sql string) bool {
	s := scanner{rest: sql, isPostgres: true}
	if s.next() != "insert" {
		return false
	}
	for token := s.next(); token != ""; token = s.next() {
		if token == "select" || token == "table" || token == "conflict" {
			return false
		}
	}
	return true
}

// FindCall reports whether a text of MariaDB or MySQL has a CALL, an EXECUTE or a compound statement, in which a handler can hide a
// ROLLBACK. mayRollBack says that it has a ROLLBACK or an EXECUTE of its own, and so needs no procedure for that.
func FindCall(sql string) (found, mayRollBack bool) {
	s := scanner{rest: sql}
	if slices.Contains(dataVerbs, s.next()) && !strings.Contains(s.rest, ";") {
		return false, false
	}
	tokens := mysqlTokens(sql)
	first := slices.Index(tokens, ";")
	if first == len(tokens)-1 && slices.Contains(dataVerbs, tokens[0]) {
		return false, false
	}
	// Each compound statement has a semicolon before its END.
	found = slices.Contains(tokens[first:], "end")
	for i, token := range tokens {
		if i > 0 && (tokens[i-1] == "." || tokens[i-1] == "@") {
			continue
		}
		switch after := tokens[i+1:]; token {
		case "call":
			found = true
		case "execute":
			found, mayRollBack = true, true
		case "rollback":
			mayRollBack = mayRollBack || after[0] != "to" && (after[0] != "work" || after[1] != "to")
		}
	}
	return found, mayRollBack
}

// mysqlTokens always returns a semicolon as the last token. If a quote stays open, it assumes NO_BACKSLASH_ESCAPES.
func mysqlTokens(sql string) (tokens []string) {
	for _, ignoresEscapes := range []bool{false, true} {
		s := scanner{rest: sql, ignoresEscapes: ignoresEscapes}
		tokens = tokens[:0]
		for token := s.next(); token != ""; token = s.next() {
			tokens = append(tokens, token)
		}
		if !s.hasOpenQuote {
			break
		}
	}
	if len(tokens) == 0 || tokens[len(tokens)-1] != ";" {
		tokens = append(tokens, ";")
	}
	return tokens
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
	rest           string
	isPostgres     bool
	ignoresEscapes bool
	hasOpenQuote   bool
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
			s.skipQuoted(c, !s.isPostgres && !s.ignoresEscapes && c != '`')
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
	s.hasOpenQuote = true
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
