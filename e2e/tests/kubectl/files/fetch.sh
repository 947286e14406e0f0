# fetch.sh PATH ARGUMENT...: gets PATH from the local port of `kubectl ARGUMENT...`.
path=$1
shift
: >listening
kubectl "$@" >listening &
until address=$(grep -o -m 1 '127.0.0.1:[0-9]*' listening); do
    kill -0 $! || exit 1
    sleep 0.05
done
curl -sS --noproxy '*' "http://$address$path"
status=$?
kill $!
exit $status
