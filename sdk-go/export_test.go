package cronoq

// For the tests in package cronoq_test.
var StartServer, Within = startServer, within
