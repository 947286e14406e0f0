# Answers HTTP on port 8080, and prints the header lines of each request.
cat >/tmp/serve <<'END'
read -r method path rest
while read -r line && [ ${#line} -gt 1 ]; do echo "out|request $path|$line" >/proc/1/fd/1; done
case $path in
    /500) status='500 No' ;;
    /away) status='302 Found\r\nLocation: http://127.0.0.1:8080/ok' ;;
    /slow) sleep 9 ;;
    *) status='200 OK' ;;
esac
printf "HTTP/1.1 $status\r\nContent-Length: 4\r\n\r\nbody"
END
nc -ll -p 8080 -e sh /tmp/serve &
