package verdict

import (
	"net/http"
	"net/http/httptest"
	"slices"
	"testing"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/types/descriptorpb"

	"verdict/internal/vectors"
	pb "verdict/v1"
)

func TestTheGeneratedCodeIsCurrent(t *testing.T) {
	files := &descriptorpb.FileDescriptorSet{}
	err := proto.Unmarshal(vectors.File(t, "typescript/verdict.binpb"), files)
	if err != nil || !proto.Equal(files.File[0], protodesc.ToFileDescriptorProto(pb.File_verdict_v1_verdict_proto)) {
		t.Error("run go generate ./v1", err)
	}
}

func TestContextVectors(t *testing.T) {
	type vector struct {
		XID                XID
		Branch, Step, Call uint32
		Headers            [][2]string
	}
	serve := func(headers [][2]string) (found *scope, status int) {
		request, response := httptest.NewRequest("GET", "/", nil), httptest.NewRecorder()
		for _, each := range headers {
			request.Header.Add(each[0], each[1])
		}
		Middleware(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) { found = positionOf(r.Context()).scope })).ServeHTTP(response, request)
		return found, response.Code
	}
	written := vectors.Read[[]vector](t, "context", "written")
	for _, v := range written {
		call := &outgoingCall{scope: &scope{xid: v.XID, request: &request{}}, number: v.Branch, isRepeatable: true}
		err := call.makeHeaders(t.Context())
		if sent := [][2]string{{xidHeader, call.headers[xidHeader]}, {branchHeader, call.headers[branchHeader]}}; !slices.Equal(sent, v.Headers) {
			t.Error(v, sent, err)
		}
	}
	for _, v := range append(written, vectors.Read[[]vector](t, "context", "read")...) {
		if s, _ := serve(v.Headers); s == nil || s.xid != v.XID || s.request.path != v.Branch {
			t.Error(v, s)
		}
	}
	for _, headers := range vectors.Read[[][][2]string](t, "context", "refused") {
		if s, status := serve(headers); s != nil || status != http.StatusBadRequest {
			t.Error(headers, status)
		}
	}
	for _, v := range vectors.Read[[]vector](t, "context", "calls") {
		if number, err := nestedNumber(v.Branch, v.Step); number != v.Call || (err == nil) != (v.Call > 0) {
			t.Error(v, number, err)
		}
	}
}
