{{/* Prints the bytes for hexadecimal digits. Only Helm's parser of URLs can decode those. */}}
{{- define "p2pkv.bytes" }}
{{- (urlParse (print "/x" (regexReplaceAll ".." . "%${0}"))).path | trimPrefix "/x" }}
{{- end }}

{{/*
Prints the key, padded to a block and combined with one of HMAC's two constants. Helm has no XOR,
so `tables` has its results for the first and for the second digit of a byte.
*/}}
{{- define "p2pkv.paddedKey" }}
{{- $hex := "" }}
{{- range $place, $digit := splitList "" (print .key (repeat 64 "0")) }}
{{- $table := splitList "" (index $.tables (mod $place 2)) }}
{{- $hex = print $hex (index $table (int (print "0x" $digit))) }}
{{- end }}
{{- include "p2pkv.bytes" $hex }}
{{- end }}

{{/* Prints what `p2pkv keys token` prints for a key. That is an HMAC-SHA256, which Helm lacks. */}}
{{- define "p2pkv.token" }}
{{- $xor36 := include "p2pkv.paddedKey" (dict "key" . "tables" (list "32107654ba98fedc" "67452301efcdab89")) }}
{{- $xor5c := include "p2pkv.paddedKey" (dict "key" . "tables" (list "54761032dcfe98ba" "cdef89ab45670123")) }}
{{- $inner := print $xor36 "p2pkv 1 http token\x00" | sha256sum }}
{{- print $xor5c (include "p2pkv.bytes" $inner) | sha256sum }}
{{- end }}
