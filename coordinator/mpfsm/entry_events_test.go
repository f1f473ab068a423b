package mpfsm
