#!/bin/sh
# The program for `verdict resource repair`. It writes the row where it is missing, unless both databases lack it.
# BANK and SHOP are commands that run a statement. The key of each call is appended to the file CALLS.
set -eu
key=$VERDICT_TRANSACTION_KEY
: "${VERDICT_REPAIR_KEY:?}"
case $(cat) in
*"$VERDICT_XID"*) ;;
*) echo "the input does not describe $VERDICT_XID" >&2 && exit 1 ;;
esac
echo "$key" >>"$CALLS"

count="SELECT count(*) FROM moved WHERE id = '$key'"
in_bank=$($BANK "$count")
in_shop=$($SHOP "$count")
case $in_bank$in_shop in
01) $BANK "INSERT INTO moved VALUES ('$key')" ;;
10) $SHOP "INSERT INTO moved VALUES ('$key')" ;;
esac
