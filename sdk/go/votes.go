package verdict

import (
	"bytes"
	"cmp"
	"encoding/base64"
	"errors"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "verdict/v1"
)

// docs/protocol.md describes them, in "Calls between services".
const (
	xidHeader    = "verdict-xid"
	branchHeader = "verdict-branch"
	callerHeader = "verdict-caller"
	votesHeader  = "verdict-votes"
)

const maxRefusal = 1000

var (
	unprintable       = regexp.MustCompile(`[^!-~]+`)
	errMalformedVotes = errors.New("its reply has a malformed " + votesHeader)
)

// A votesForm is the start of the header.
type votesForm string

const (
	formPrepared votesForm = "prepared "
	formConflict votesForm = "refused conflict: "
	formRefused  votesForm = "refused "
	formMixed    votesForm = "mixed "
)

// votes is a service's report on its work.
type votes struct {
	form votesForm
	// With formPrepared.
	branches []*pb.Branch
	receipts []XID
	// With the other forms.
	text string
}

func (v votes) format(xid XID, path uint32) string {
	if v.form != formPrepared {
		text := cmp.Or(strings.TrimSpace(unprintable.ReplaceAllString(v.text[:min(len(v.text), maxRefusal)], " ")), "no reason")
		// An application's error that begins with "conflict: " must not have the transaction repeated.
		if v.form == formRefused && strings.HasPrefix(string(formRefused)+text, string(formConflict)) {
			text = "error: " + text
		}
		return string(v.form) + text
	}
	// Only invalid UTF-8 could fail, and the names of resources are checked.
	list, _ := proto.Marshal(&pb.CommitRequest{Xid: xid[:], Branches: v.branches})
	words := []string{formatPath(path), base64.StdEncoding.EncodeToString(list)}
	for _, receipt := range v.receipts {
		words = append(words, receipt.String())
	}
	return string(formPrepared) + strings.Join(words, " ")
}

func formatPath(path uint32) string { return strconv.FormatUint(uint64(path), 10) }

func parseVotes(headers []string, xid XID, path uint32) (votes, error) {
	if len(headers) != 1 {
		return votes{}, errMalformedVotes
	}
	for _, form := range []votesForm{formConflict, formRefused, formMixed} {
		if text, ok := strings.CutPrefix(headers[0], string(form)); ok {
			return votes{form: form, text: text}, nil
		}
	}
	rest, ok := strings.CutPrefix(headers[0], string(formPrepared))
	words := strings.Split(rest, " ")
	if !ok || len(words) < 2 {
		return votes{}, errMalformedVotes
	}
	list := &pb.CommitRequest{}
	data, err := base64.StdEncoding.Strict().DecodeString(words[1])
	if err != nil || proto.Unmarshal(data, list) != nil {
		return votes{}, errMalformedVotes
	}
	if words[0] != formatPath(path) || !bytes.Equal(list.Xid, xid[:]) {
		return votes{}, errors.New("its reply has the votes of another call, perhaps from a cache")
	}
	if slices.ContainsFunc(list.Branches, func(b *pb.Branch) bool { return b.Vote != pb.Vote_PREPARED }) {
		return votes{}, errors.New("its reply lists a branch that is not prepared")
	}
	prepared := votes{form: formPrepared, branches: list.Branches}
	for _, word := range words[2:] {
		receipt, err := ParseXID(word)
		if err != nil {
			return votes{}, errMalformedVotes
		}
		prepared.receipts = append(prepared.receipts, receipt)
	}
	return prepared, nil
}
