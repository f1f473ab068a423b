//test:tier gate
//test:race never
package simulation
